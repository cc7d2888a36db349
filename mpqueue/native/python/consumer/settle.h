/* settle.h - The Consumer methods ack, ack_many, nack, rewind, checkpoint and requeue. */
#ifndef MPQ_PYTHON_CONSUMER_SETTLE_H
#define MPQ_PYTHON_CONSUMER_SETTLE_H

#include "python/support/cpython.h"

PyObject *consumer_ack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                       PyObject *kwnames);
PyObject *consumer_ack_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                            PyObject *kwnames);
PyObject *consumer_rewind(PyObject *object, PyObject *ignored);
PyObject *consumer_checkpoint(PyObject *object, PyObject *ignored);
PyObject *consumer_requeue(PyObject *object, PyObject *one);
PyObject *consumer_nack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                        PyObject *kwnames);

#endif
