/* semaphore.h - Create, check and remove named semaphores on free-threaded Python. */
#ifndef MPQ_PYTHON_SUPPORT_SEMAPHORE_H
#define MPQ_PYTHON_SUPPORT_SEMAPHORE_H

#include "python/support/cpython.h"

PyObject *module_create_semaphore(PyObject *module, PyObject *args);
PyObject *module_check_semaphore(PyObject *module, PyObject *args);
PyObject *module_unlink_semaphore(PyObject *module, PyObject *args);

#endif
