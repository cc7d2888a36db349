/* positions.c - Parses the `positions` argument, which selects items of a reserved batch.
 *
 * A position is an index into the batch, and `length` is the number of items in the batch.
 *
 * I1. Every position that is returned is at least 0 and less than `length`. */
#include "python/item/positions.h"

#include "python/support/arguments.h"
#include "python/support/error.h"

/* Returns 1 for a boolean of Python or numpy, 0 for any other object, or -1 on error. The check is
 * needed because Python and older versions of numpy accept a boolean as the index 0 or 1, so the
 * mask [True, False] would silently select items 1 and 0. */
static int is_boolean(PyObject *object)
{
    const int has_item = PyLong_Check(object) ? 0 : PyObject_HasAttrStringWithError(object, "item");
    if (has_item <= 0)
        return has_item < 0 ? -1 : PyBool_Check(object);
    PyObject *value = PyObject_CallMethod(object, "item", nullptr);
    const int result = value ? PyBool_Check(value) : -1;
    Py_XDECREF(value);
    return result;
}

static int index_of(size_t length, PyObject *object, Py_ssize_t *index)
{
    *index = PyNumber_AsSsize_t(object, PyExc_IndexError);
    if (*index == -1 && PyErr_Occurred())
        return -1;
    const int boolean = *index == 0 || *index == 1 ? is_boolean(object) : 0;
    if (boolean < 0)
        return -1;
    if (boolean)
        return FAIL(
            PyExc_TypeError,
            "expected positions, not a boolean mask; convert the mask with numpy.flatnonzero()");
    if (*index < 0)
        *index += (Py_ssize_t)length;
    if (*index >= 0 && (size_t)*index < length)
        return 0;
    return FAIL(PyExc_IndexError, "position %R is out of range for a batch of %zu items", object,
                length);
}

/* Raises TypeError if `which` is a mapping with a value that is False or numpy.False_. Iterating
 * over a mapping yields its keys, so {0: True, 1: False} would select item 1 as well as item 0. */
static int refuse_false_values(PyObject *which)
{
    const int mapping = is_mapping(which);
    if (mapping <= 0)
        return mapping;
    PyObject *values = PyMapping_Values(which);
    int found = values ? 0 : -1;
    for (Py_ssize_t i = 0; found == 0 && i < PyList_Size(values); i++) {
        PyObject *value = PyList_GetItem(values, i);
        found = PyNumber_Check(value) && !PySequence_Check(value) ? is_boolean(value) : 0;
        if (found > 0)
            found = PyObject_Not(value);
    }
    Py_XDECREF(values);
    if (found <= 0)
        return found;
    return FAIL(
        PyExc_TypeError,
        "expected positions, not a dict of booleans; pass a list of the selected positions");
}

/* Returns true if `values` looks like a mask, with a 0 or 1 for each item of the batch. A list
 * without repeated values, such as [0, 1], is treated as positions instead. */
static bool is_integer_mask(size_t length, const Py_ssize_t *values, size_t count)
{
    bool mask = count == length && (count > 2 || (count == 2 && values[0] == values[1]));
    for (size_t i = 0; mask && i < count; i++)
        mask = values[i] <= 1;
    return mask;
}

Py_ssize_t *positions_of(size_t length, PyObject *which, Py_ssize_t *count)
{
    Py_ssize_t start = 0, stop = 1, step = 1;
    PyObject *many = nullptr;
    if (PySlice_Check(which)) {
        if (PySlice_Unpack(which, &start, &stop, &step) < 0)
            return nullptr;
        *count = PySlice_AdjustIndices((Py_ssize_t)length, &start, &stop, step);
    } else if (PyIndex_Check(which) && !PySequence_Check(which)) {
        many = PyTuple_Pack(1, which);
    } else if (refuse_false_values(which) == 0) {
        many = PySequence_Tuple(which);
    }
    if (!PySlice_Check(which) && !many)
        return nullptr;
    if (many)
        *count = PyTuple_Size(many);
    Py_ssize_t *found = PyMem_Malloc((size_t)*count * sizeof *found);
    if (!found)
        PyErr_NoMemory();
    for (Py_ssize_t i = 0; found && i < *count; i++) {
        found[i] = start + i * step;
        if (many && index_of(length, PyTuple_GetItem(many, i), &found[i]) < 0) {
            PyMem_Free(found);
            found = nullptr;
        }
    }
    Py_XDECREF(many);
    if (found && is_integer_mask(length, found, (size_t)*count)) {
        PyErr_SetString(PyExc_TypeError,
                        "expected positions, not a mask of zeros and ones; convert a mask with "
                        "numpy.flatnonzero(), or remove repeated positions");
        PyMem_Free(found);
        return nullptr;
    }
    return found;
}

bool positions_lack_keyword(const char *method, PyObject *args)
{
    if (PyTuple_Size(args) == 0)
        return false;
    PyErr_Format(PyExc_TypeError,
                 "%s() on a batch takes no positional arguments, but received %.100R; select items "
                 "by their position in the batch, as in positions=[0, 2] or positions=slice(count)",
                 method, PyTuple_GetItem(args, 0));
    return true;
}
