/* reserve_many.h - Consumer.reserve_many() and _reserve_buffer(). */
#ifndef MPQ_PYTHON_CONSUMER_RESERVE_MANY_H
#define MPQ_PYTHON_CONSUMER_RESERVE_MANY_H

#include "python/support/cpython.h"

PyObject *consumer_reserve_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                PyObject *kwnames);
PyObject *consumer_reserve_buffer(PyObject *object, PyObject *args);

#endif
