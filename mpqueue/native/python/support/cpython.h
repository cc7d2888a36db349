/* cpython.h - Python.h, the API of the core, and small helpers for every file of the extension.
 *
 * Only the extension includes Python.h. It leaves all changes to shared memory to the core.
 * Unless noted otherwise, a function fails by returning -1 or NULL with a Python exception set.
 *
 * On free-threaded Python, "the GIL" means the module lock, which free_threading.c adds to every
 * entry of a PyMethodDef, PyGetSetDef or PyType_Slot table. The lock protects the extension's own
 * fields, with these limits:
 * - Another thread can still change a list, dict or bytearray that Python code can reach. Do not
 *   borrow a reference or a pointer from such an object.
 * - Python accesses a PyMemberDef field without the lock. Use a PyGetSetDef instead for a field
 *   that can change while the extension is using it.
 *
 * I1. Every file includes this header, directly or indirectly, before any system header. */
#ifndef MPQ_PYTHON_SUPPORT_CPYTHON_H
#define MPQ_PYTHON_SUPPORT_CPYTHON_H

#include <pyconfig.h>
#ifdef Py_GIL_DISABLED /* Free-threaded Python has no stable ABI. */
#define FREE_THREADED 1
#else
#define FREE_THREADED 0
#ifndef Py_LIMITED_API
#define Py_LIMITED_API 0x030E0000
#endif
#endif
#include <Python.h>

#include <stdio.h>
#include <string.h>
#include <time.h>

#include "include/mpq.h"

#define LIKELY(x) __builtin_expect(!!(x), 1)
#define UNLIKELY(x) __builtin_expect(!!(x), 0)
#define GIL_BYTES 65536u /* larger copies release the GIL */

static inline PyObject *range_new(uint64_t first, uint64_t count)
{
    return PyObject_CallFunction((PyObject *)&PyRange_Type, "KK", (unsigned long long)first,
                                 (unsigned long long)(first + count));
}

/* Stores `value`, which may be NULL, in *field and steals the reference. Then releases the
 * reference that *field held before. */
static inline void field_replace(PyObject **field, PyObject *value)
{
    PyObject *old = *field;
    *field = value;
    Py_XDECREF(old);
}

/* Frees an instance of a heap type and releases its reference to the type. */
static inline void object_free(PyObject *object)
{
    PyTypeObject *type = Py_TYPE(object);
    freefunc release = (freefunc)PyType_GetSlot(type, Py_tp_free);
    release(object);
    Py_DECREF(type);
}

/* Formats a UUID as 32 hex digits and returns `text`. */
static inline const char *uuid_text(const uint8_t *uuid, char text[33])
{
    static const char digits[] = "0123456789abcdef";
    for (int i = 0; i < 16; i++) {
        text[2 * i] = digits[uuid[i] >> 4];
        text[2 * i + 1] = digits[uuid[i] & 15];
    }
    text[32] = '\0';
    return text;
}

#endif
