/* reserve_run.h - Reserve items as the rows of an array, without copying. */
#ifndef MPQ_PYTHON_CONSUMER_RESERVE_RUN_H
#define MPQ_PYTHON_CONSUMER_RESERVE_RUN_H

#include "python/support/cpython.h"

PyObject *consumer_reserve_run(PyObject *object, PyObject *args);

#endif
