/* arguments.c - Parse the arguments of methods.
 *
 * I1. Parsing can run Python code, such as __float__ or __bool__, and that code can close the
 *     queue. A check that the queue is open is therefore reliable only after parsing. */
#include "python/support/arguments.h"

#include "python/support/error.h"

struct signature {
    const char *function;
    unsigned char required, positional, total;
    const char *names[ARGUMENTS_MAX];
};

static const struct signature signatures[SIGNATURES] = {
    [SIGNATURE_PUT] =
        {"put", 1, 3, 7, {"item", "block", "timeout", "on_full", "headers", "key", "delay"}},
    [SIGNATURE_PUT_NOWAIT] =
        {"put_nowait", 1, 1, 5, {"item", "on_full", "headers", "key", "delay"}},
    [SIGNATURE_PUT_MANY] =
        {"put_many", 1, 1, 6, {"items", "atomic", "block", "timeout", "keys", "delay"}},
    [SIGNATURE_RESERVE] = {"reserve", 0, 1, 1, {"timeout"}},
    [SIGNATURE_RESERVE_MANY] = {"reserve_many", 1, 1, 4, {"n", "max_bytes", "linger", "timeout"}},
    [SIGNATURE_ACK] = {"ack", 1, 1, 2, {"item", "durable"}},
    [SIGNATURE_ACK_MANY] = {"ack_many", 1, 1, 2, {"items", "durable"}},
    [SIGNATURE_TAKE] = {"take", 0, 1, 1, {"timeout"}},
    [SIGNATURE_WAIT] = {"wait", 0, 1, 1, {"timeout"}},
    [SIGNATURE_NACK] = {"nack", 1, 2, 3, {"item", "delay", "reason"}},
    [SIGNATURE_ITEM_ACK] = {"ack", 0, 0, 1, {"durable"}},
    [SIGNATURE_ITEM_NACK] = {"nack", 0, 1, 2, {"delay", "reason"}},
    [SIGNATURE_ITEM_DEAD_LETTER] = {"dead_letter", 0, 1, 1, {"reason"}},
    [SIGNATURE_GET] = {"get", 0, 2, 2, {"block", "timeout"}},
};

int arguments_intern(struct state *state)
{
    for (int i = 0; i < SIGNATURES; i++)
        for (int j = 0; j < signatures[i].total; j++)
            if (!(state->names[i][j] = PyUnicode_InternFromString(signatures[i].names[j])))
                return -1;
    if (!(state->raise = PyUnicode_InternFromString("raise")) ||
        !(state->drop = PyUnicode_InternFromString("drop")) ||
        !(state->asyncio_name = PyUnicode_InternFromString("asyncio")) ||
        !(state->gevent_name = PyUnicode_InternFromString("gevent.monkey")) ||
        !(state->back_name = PyUnicode_InternFromString("f_back")))
        return -1;
    return 0;
}

static int argument_index(struct state *state, enum signature_index index, PyObject *name)
{
    int total = signatures[index].total;
    for (int i = 0; i < total; i++)
        if (state->names[index][i] == name)
            return i;
    for (int i = 0; i < total; i++)
        if (PyUnicode_Compare(state->names[index][i], name) == 0)
            return i;
    return -1;
}

int arguments_parse(struct state *state, enum signature_index index, PyObject *const *args,
                    Py_ssize_t nargs, PyObject *kwnames, PyObject **out)
{
    const struct signature *signature = &signatures[index];
    if (nargs > signature->positional)
        return FAIL(PyExc_TypeError, "%s() takes at most %d positional arguments (%zd given)",
                    signature->function, (int)signature->positional, nargs);
    for (Py_ssize_t i = 0; i < signature->total; i++)
        out[i] = i < nargs ? args[i] : nullptr;
    Py_ssize_t keywords = kwnames ? PyTuple_Size(kwnames) : 0;
    for (Py_ssize_t i = 0; i < keywords; i++) {
        PyObject *name = PyTuple_GetItem(kwnames, i);
        int at = argument_index(state, index, name);
        if (at < 0)
            return FAIL(PyExc_TypeError, "%s() got an unexpected keyword argument '%U'",
                        signature->function, name);
        if (out[at])
            return FAIL(PyExc_TypeError, "%s() got multiple values for argument '%U'",
                        signature->function, name);
        out[at] = args[nargs + i];
    }
    for (int i = 0; i < signature->required; i++)
        if (!out[i])
            return FAIL(PyExc_TypeError, "%s() missing required argument '%s'", signature->function,
                        signature->names[i]);
    return 0;
}

/* Like PyFloat_AsDouble(), but raises TypeError for numpy.timedelta64 and numpy.datetime64, because
 * converting them to a float would ignore their unit. */
static double seconds_of(PyObject *object)
{
    const bool builtin = PyFloat_Check(object) || PyLong_Check(object);
    const int has_dtype = builtin ? 0 : PyObject_HasAttrStringWithError(object, "dtype");
    if (has_dtype <= 0)
        return has_dtype < 0 ? -1.0 : PyFloat_AsDouble(object);
    PyObject *module = PyImport_ImportModule("mpqueue._util.durations");
    PyObject *number = module ? PyObject_CallMethod(module, "as_seconds", "(O)", object) : nullptr;
    const double seconds = number ? PyFloat_AsDouble(number) : -1.0;
    Py_XDECREF(number);
    Py_XDECREF(module);
    return seconds;
}

int timeout_parse(PyObject *object, uint64_t *timeout_ns)
{
    *timeout_ns = FOREVER;
    if (!object || object == Py_None)
        return 0;
    double seconds = seconds_of(object);
    if (seconds == -1.0 && PyErr_Occurred()) {
        if (!PyErr_ExceptionMatches(PyExc_OverflowError))
            return -1;
        PyErr_Clear(); /* an int too large for a float fails the range check below */
    }
    if (!(seconds >= 0.0))
        return FAIL(PyExc_ValueError,
                    "timeout must be a number of seconds >= 0, or None to wait forever, not %R",
                    object);
    if (seconds < 1e9) /* anything longer (over 31 years) means forever */
        *timeout_ns = (uint64_t)(seconds * 1e9);
    return 0;
}

int seconds_parse(PyObject *object, const char *name, uint64_t *ns)
{
    if (object == Py_None)
        return FAIL(PyExc_TypeError, "%s must be a number of seconds >= 0, not None", name);
    const int result = timeout_parse(object, ns);
    if (result < 0 && PyErr_ExceptionMatches(PyExc_ValueError))
        PyErr_Format(PyExc_ValueError, "%s must be a number of seconds >= 0, not %R", name, object);
    return result;
}

int number_parse(PyObject *object, const char *name, uint64_t *number)
{
    PyObject *integer = PyNumber_Index(object);
    *number = integer ? PyLong_AsUnsignedLongLong(integer) : UINT64_MAX;
    Py_XDECREF(integer);
    if (*number != UINT64_MAX || !PyErr_Occurred())
        return 0;
    if (PyErr_ExceptionMatches(PyExc_OverflowError))
        PyErr_Format(PyExc_ValueError, "%s must be an integer from 0 to 2**64 - 1, not %R", name,
                     object);
    return -1;
}

int flag_parse(PyObject *object, bool *flag)
{
    if (!object)
        return 0;
    int truth = PyObject_IsTrue(object);
    if (truth < 0)
        return -1;
    *flag = truth != 0;
    return 0;
}

uint64_t deadline_after(uint64_t timeout_ns)
{
    if (timeout_ns == 0 || timeout_ns == FOREVER)
        return timeout_ns;
    return mpq_monotonic_ns() + timeout_ns;
}

#define DELAY_MAX_S 1e9

int delay_parse(PyObject *object, uint64_t otherwise, uint64_t *delay_ns)
{
    *delay_ns = otherwise;
    if (!object || object == Py_None)
        return 0;
    const double seconds = seconds_of(object);
    if (seconds == -1.0 && PyErr_Occurred()) {
        if (PyErr_ExceptionMatches(PyExc_TypeError))
            PyErr_Format(PyExc_TypeError, "delay must be a number of seconds from 0 to 1e9, not %R",
                         object);
        if (!PyErr_ExceptionMatches(PyExc_OverflowError))
            return -1;
        PyErr_Clear(); /* an int too large for a float fails the range check below */
    }
    if (!(seconds >= 0.0 && seconds <= DELAY_MAX_S))
        return FAIL(PyExc_ValueError, "delay must be a number of seconds from 0 to 1e9, not %R",
                    object);
    *delay_ns = (uint64_t)(seconds * 1e9);
    return 0;
}

int is_mapping(PyObject *object)
{
    if (PyList_CheckExact(object) || PyTuple_CheckExact(object))
        return 0;
    PyObject *module = PyImport_ImportModule("collections.abc");
    PyObject *mapping = module ? PyObject_GetAttrString(module, "Mapping") : nullptr;
    const int result = mapping ? PyObject_IsInstance(object, mapping) : -1;
    Py_XDECREF(mapping);
    Py_XDECREF(module);
    return result;
}
