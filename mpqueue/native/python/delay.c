/* delay.c - Encode delays, and implement requeue, next_delay, peek_many and discard_until.
 *
 * A delay is stored in the item's extension as a due time in wall-clock nanoseconds. */
#include "python/module.h"

#define DELAY_MAX_S 1e9
#define PEEK_MAX 65536u

int delay_parse(PyObject *object, uint64_t otherwise, uint64_t *delay_ns)
{
    *delay_ns = otherwise;
    if (!object || object == Py_None)
        return 0;
    const double seconds = PyFloat_AsDouble(object);
    if (seconds == -1.0 && PyErr_Occurred()) {
        if (PyErr_ExceptionMatches(PyExc_TypeError))
            PyErr_Format(PyExc_TypeError, "delay must be a number of seconds from 0 to 1e9, not %R",
                         object);
        if (!PyErr_ExceptionMatches(PyExc_OverflowError))
            return -1;
        PyErr_Clear(); /* an int too large for a float fails the range check below */
    }
    if (!(seconds >= 0.0 && seconds <= DELAY_MAX_S)) {
        PyErr_Format(PyExc_ValueError, "delay must be a number of seconds from 0 to 1e9, not %R",
                     object);
        return -1;
    }
    *delay_ns = (uint64_t)(seconds * 1e9);
    return 0;
}

static void delay_write(uint64_t delay_ns, uint8_t entry[DELAY_ENTRY])
{
    const uint16_t head[2] = {MPQ_EXT_NOT_BEFORE, sizeof delay_ns};
    const uint64_t due = mpq_wall_ns() + delay_ns;
    memset(entry, 0, DELAY_ENTRY);
    memcpy(entry, head, sizeof head);
    memcpy(entry + sizeof head, &due, sizeof due);
}

int delay_append(uint64_t delay_ns, uint8_t **ext, struct mpq_item_in *in)
{
    if (LIKELY(delay_ns == 0))
        return 0;
    const size_t total = (size_t)in->ext_length + DELAY_ENTRY;
    if (total > EXTENSION_MAX) {
        PyErr_SetString(
            PyExc_ValueError,
            "headers, key and delay exceed 61,440 bytes; move large values into the item's body");
        return -1;
    }
    uint8_t *grown = PyMem_Realloc(*ext, total);
    if (!grown) {
        PyErr_NoMemory();
        return -1;
    }
    delay_write(delay_ns, grown + in->ext_length);
    *ext = grown;
    in->ext_length = (uint16_t)total;
    in->delayed = true;
    return 0;
}

void batch_set_delay(struct put_batch *batch, uint64_t delay_ns)
{
    if (delay_ns == 0)
        return;
    delay_write(delay_ns, batch->delay);
    for (uint32_t i = 0; i < batch->count; i++) {
        batch->in[i].ext = batch->delay;
        batch->in[i].ext_length = sizeof batch->delay;
        batch->in[i].delayed = true;
    }
}

int batch_set_delays(struct put_batch *batch, PyObject *tuple)
{
    if ((uint64_t)PyTuple_Size(tuple) != batch->count) {
        PyErr_SetString(PyExc_ValueError, "the number of delays must equal the number of items");
        return -1;
    }
    batch->delays = PyMem_Malloc((size_t)batch->count * DELAY_ENTRY);
    if (!batch->delays) {
        PyErr_NoMemory();
        return -1;
    }
    for (uint32_t i = 0; i < batch->count; i++) {
        uint64_t delay_ns;
        if (delay_parse(PyTuple_GetItem(tuple, (Py_ssize_t)i), 0, &delay_ns) < 0)
            return -1;
        if (delay_ns == 0)
            continue;
        uint8_t *entry = batch->delays + (size_t)i * DELAY_ENTRY;
        delay_write(delay_ns, entry);
        batch->in[i].ext = entry;
        batch->in[i].ext_length = DELAY_ENTRY;
        batch->in[i].delayed = true;
    }
    return 0;
}

/* ---- Consumer -------------------------------------------------------------------------------- */

PyObject *consumer_requeue(PyObject *object, PyObject *one)
{
    struct consumer_object *self = (struct consumer_object *)object;
    struct item_object *item = item_check_owner(self, one);
    if (!item)
        return NULL;
    struct mpq_error error;
    mpq_status status = role_check(item->role, &error);
    if (status == MPQ_OK) {
        item->rejected = 1;
        PyThreadState *thread = PyEval_SaveThread();
        status = mpq_requeue(item->role->consumer, item->seq, item->token, &error);
        PyEval_RestoreThread(thread);
    }
    if (status == MPQ_OK || status == MPQ_STALE || status == MPQ_CORRUPT)
        item->settled = 1;
    if (status == MPQ_OK)
        Py_RETURN_NONE;
    return error_raise_item(self->state, status, &error);
}

PyObject *consumer_next_delay(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct consumer_object *self = (struct consumer_object *)object;
    struct role *role = role_of(self);
    if (!role)
        return NULL;
    if (self->pending) /* the next reserve raises this error without waiting */
        return PyFloat_FromDouble(0.0);
    uint64_t ns;
    struct mpq_error error;
    const mpq_status status = mpq_next_delay(role->consumer, &ns, &error);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    if (ns == UINT64_MAX)
        Py_RETURN_NONE;
    return PyFloat_FromDouble((double)ns / 1e9);
}

PyObject *consumer_peek_many(PyObject *object, PyObject *number)
{
    struct consumer_object *self = (struct consumer_object *)object;
    uint64_t wanted;
    struct role *role = role_of(self);
    if (!role || number_parse(number, "n", &wanted) < 0)
        return NULL;
    const uint32_t count = wanted < PEEK_MAX ? (uint32_t)wanted : PEEK_MAX;
    struct mpq_item *items = PyMem_Malloc((count + 1) * sizeof *items);
    if (!items)
        return PyErr_NoMemory();
    uint32_t found = 0;
    struct mpq_error error;
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_peek_many(role->consumer, items, count, &found, &error);
    PyEval_RestoreThread(thread);
    PyObject *list = status == MPQ_OK ? PyList_New(0) : error_raise(self->state, status, &error);
    for (uint32_t i = 0; i < found; i++) {
        if (!list) {
            mpq_segment_release(items[i].segment);
            continue;
        }
        PyObject *item = item_wrap(self, &items[i], NULL, true);
        if ((!item && PyErr_Occurred()) || (item && PyList_Append(list, item) < 0))
            Py_CLEAR(list);
        Py_XDECREF(item);
    }
    PyMem_Free(items);
    return list;
}

PyObject *consumer_discard_until(PyObject *object, PyObject *number)
{
    struct consumer_object *self = (struct consumer_object *)object;
    uint64_t seq, dropped = 0;
    struct role *role = role_of(self);
    if (!role || number_parse(number, "seq", &seq) < 0)
        return NULL;
    struct mpq_error error;
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_discard_until(role->consumer, seq, &dropped, &error);
    PyEval_RestoreThread(thread);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    return PyLong_FromUnsignedLongLong(dropped);
}
