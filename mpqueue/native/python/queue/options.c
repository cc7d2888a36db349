/* options.c - Convert C structures to dicts, and dicts to queue options, using field tables.
 *
 * I1. Every field in a table is an integer of 32 or 64 bits. */
#include "python/queue/options.h"

#include "python/support/error.h"

#define OPTION(name, bit)                                                                          \
    {#name, offsetof(struct mpq_options, name), sizeof(((struct mpq_options *)0)->name),           \
     MPQ_GIVEN_##bit}

static const struct field option_fields[] = {
    OPTION(segment_size, SEGMENT_SIZE),
    OPTION(capacity, CAPACITY),
    OPTION(max_bytes, MAX_BYTES),
    OPTION(max_item, MAX_ITEM),
    OPTION(interval_ns, INTERVAL),
    OPTION(ack_linger_ns, ACK_LINGER),
    OPTION(retain_ns, RETAIN),
    OPTION(lease_timeout_ns, LEASE_TIMEOUT),
    OPTION(dead_retain_ns, DEAD_RETAIN),
    OPTION(max_segments, MAX_SEGMENTS),
    OPTION(keep_segments, KEEP_SEGMENTS),
    OPTION(interval_items, INTERVAL_ITEMS),
    OPTION(max_members, MAX_MEMBERS),
    OPTION(durability, DURABILITY),
    OPTION(key_window, KEY_WINDOW),
    OPTION(max_attempts, MAX_ATTEMPTS),
    OPTION(backoff_jitter, BACKOFF_JITTER),
    OPTION(file_mode, MODE),
};
#define OPTION_FIELDS (sizeof option_fields / sizeof option_fields[0])

static PyObject *field_get(const struct field *field, const void *from)
{
    uint64_t wide;
    uint32_t narrow;
    if (field->size == sizeof wide) {
        memcpy(&wide, (const char *)from + field->offset, sizeof wide);
        return PyLong_FromUnsignedLongLong(wide);
    }
    memcpy(&narrow, (const char *)from + field->offset, sizeof narrow);
    return PyLong_FromUnsignedLong(narrow);
}

static int field_set(const struct field *field, void *to, PyObject *value)
{
    uint64_t wide = PyLong_AsUnsignedLongLong(value);
    if (wide == UINT64_MAX && PyErr_Occurred())
        return -1;
    uint32_t narrow = (uint32_t)wide;
    if (field->size == sizeof narrow && narrow != wide)
        return FAIL(PyExc_ValueError, "option %s must be less than 2**32, not %R", field->name,
                    value);
    if (field->size == sizeof narrow)
        memcpy((char *)to + field->offset, &narrow, sizeof narrow);
    else
        memcpy((char *)to + field->offset, &wide, sizeof wide);
    return 0;
}

static int backoff_set(struct mpq_options *options, PyObject *steps)
{
    Py_ssize_t count = PyTuple_Size(steps);
    if (count < 0)
        return -1;
    if (count > (Py_ssize_t)MPQ_BACKOFF_MAX)
        return FAIL(PyExc_ValueError, "backoff must have at most %d steps, not %zd",
                    (int)MPQ_BACKOFF_MAX, count);
    options->backoff_count = (uint32_t)count;
    for (Py_ssize_t i = 0; i < count; i++) {
        options->backoff_ns[i] = PyLong_AsUnsignedLongLong(PyTuple_GetItem(steps, i));
        if (options->backoff_ns[i] == UINT64_MAX && PyErr_Occurred())
            return -1;
    }
    return 0;
}

static int codec_set(struct mpq_options *options, PyObject *name)
{
    Py_ssize_t length;
    const char *text = PyUnicode_AsUTF8AndSize(name, &length);
    if (!text)
        return -1;
    if ((size_t)length >= sizeof options->codec || strlen(text) != (size_t)length)
        return FAIL(PyExc_ValueError,
                    "a codec name must have at most %d bytes and no NUL character, not %R",
                    (int)sizeof options->codec - 1, name);
    memset(options->codec, 0, sizeof options->codec);
    memcpy(options->codec, text, (size_t)length);
    return 0;
}

int options_set(PyObject *dict, struct mpq_options *options, uint32_t *given)
{
    Py_ssize_t at = 0;
    PyObject *key, *value;
    while (PyDict_Next(dict, &at, &key, &value)) {
        size_t i = 0;
        if (!PyUnicode_Check(key))
            return FAIL(PyExc_TypeError, "an option name must be a str, not %R", key);
        if (PyUnicode_EqualToUTF8(key, "backoff_ns")) {
            if (backoff_set(options, value) < 0)
                return -1;
            *given |= MPQ_GIVEN_BACKOFF;
            continue;
        }
        if (PyUnicode_EqualToUTF8(key, "codec")) {
            if (codec_set(options, value) < 0)
                return -1;
            *given |= MPQ_GIVEN_CODEC;
            continue;
        }
        while (i < OPTION_FIELDS && !PyUnicode_EqualToUTF8(key, option_fields[i].name))
            i++;
        if (i == OPTION_FIELDS)
            return FAIL(PyExc_TypeError, "unknown option '%U'", key);
        if (field_set(&option_fields[i], options, value) < 0)
            return -1;
        *given |= option_fields[i].given;
    }
    return 0;
}

int dict_add(PyObject *dict, const char *name, PyObject *value)
{
    int failed = !value || PyDict_SetItemString(dict, name, value) < 0;
    Py_XDECREF(value);
    return failed ? -1 : 0;
}

PyObject *fields_dict(const struct field *fields, size_t count, const void *from)
{
    PyObject *dict = PyDict_New();
    for (size_t i = 0; dict && i < count; i++)
        if (dict_add(dict, fields[i].name, field_get(&fields[i], from)) < 0)
            Py_CLEAR(dict);
    return dict;
}

PyObject *numbers_tuple(const uint64_t *numbers, size_t count)
{
    PyObject *tuple = PyTuple_New((Py_ssize_t)count);
    for (size_t i = 0; tuple && i < count; i++) {
        PyObject *number = PyLong_FromUnsignedLongLong(numbers[i]);
        if (!number || PyTuple_SetItem(tuple, (Py_ssize_t)i, number) < 0)
            Py_CLEAR(tuple);
    }
    return tuple;
}

PyObject *options_dict(const struct mpq_options *options)
{
    PyObject *dict = fields_dict(option_fields, OPTION_FIELDS, options);
    size_t steps =
        options->backoff_count < MPQ_BACKOFF_MAX ? options->backoff_count : MPQ_BACKOFF_MAX;
    Py_ssize_t length = (Py_ssize_t)strnlen(options->codec, sizeof options->codec);
    if (dict &&
        (dict_add(dict, "backoff_ns", numbers_tuple(options->backoff_ns, steps)) < 0 ||
         dict_add(dict, "codec", PyUnicode_DecodeUTF8(options->codec, length, "replace")) < 0))
        Py_CLEAR(dict);
    return dict;
}
