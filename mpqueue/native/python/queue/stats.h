/* stats.h - Convert a queue's statistics and member table to Python objects. */
#ifndef MPQ_PYTHON_QUEUE_STATS_H
#define MPQ_PYTHON_QUEUE_STATS_H

#include "python/support/cpython.h"

PyObject *queue_stats(PyObject *object, PyObject *ignored);
PyObject *queue_bounded_stats(PyObject *object, PyObject *ignored);
Py_ssize_t queue_length(PyObject *object);
PyObject *queue_abandoned_items(PyObject *object, PyObject *argument);
PyObject *queue_members(PyObject *object, PyObject *ignored);

#endif
