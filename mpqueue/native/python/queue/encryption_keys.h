/* encryption_keys.h - Read and add the encryption key records in the meta file. */
#ifndef MPQ_PYTHON_QUEUE_ENCRYPTION_KEYS_H
#define MPQ_PYTHON_QUEUE_ENCRYPTION_KEYS_H

#include "python/support/cpython.h"

PyObject *module_read_meta(PyObject *module, PyObject *path);
PyObject *queue_encryption_keys(PyObject *object, PyObject *ignored);
PyObject *queue_add_encryption_key(PyObject *object, PyObject *args);

#endif
