/* put.h - Queue.put, put_nowait, put_many and _put_rows. */
#ifndef MPQ_PYTHON_PRODUCER_PUT_H
#define MPQ_PYTHON_PRODUCER_PUT_H

#include "python/support/cpython.h"

PyObject *queue_put(PyObject *object, PyObject *const *args, Py_ssize_t nargs, PyObject *kwnames);
PyObject *queue_put_nowait(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames);
PyObject *queue_put_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                         PyObject *kwnames);
/* Like queue_put_many, for bodies that are already encoded. */
PyObject *queue_put_encoded(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                            PyObject *kwnames);
/* Publishes an encoded body without waiting for its flush. With this function and
 * queue_await_flush(), a caller such as an event loop can run the two phases of a put
 * separately. */
PyObject *queue_claim(PyObject *object, PyObject *args);

/* Waits for the flush identified by the ticket `number`, which queue_claim() returned. */
PyObject *queue_await_flush(PyObject *object, PyObject *number);
PyObject *queue_count_full(PyObject *object, PyObject *ignored);
PyObject *queue_count_dropped(PyObject *object, PyObject *ignored);
PyObject *module_repeat_put(PyObject *module, PyObject *args);
PyObject *module_body_of(PyObject *module, PyObject *object);
/* Encodes the items of a put_many() call, and returns a tuple with each body as immutable bytes. */
PyObject *module_bodies_of(PyObject *module, PyObject *args);

PyObject *queue_put_rows(PyObject *object, PyObject *args);

#endif
