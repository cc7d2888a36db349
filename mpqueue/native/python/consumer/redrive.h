/* redrive.h - Consumer._redrive() and _redrive_skip(). */
#ifndef MPQ_PYTHON_CONSUMER_REDRIVE_H
#define MPQ_PYTHON_CONSUMER_REDRIVE_H

#include "python/support/cpython.h"

PyObject *consumer_redrive(PyObject *object, PyObject *args);
PyObject *consumer_redrive_skip(PyObject *object, PyObject *one);

#endif
