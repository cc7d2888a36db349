/* fast_tasks.h - Run get() and task_done() in C while one thread handles one item at a time. */
#ifndef MPQ_PYTHON_CONSUMER_FAST_TASKS_H
#define MPQ_PYTHON_CONSUMER_FAST_TASKS_H

#include "python/support/cpython.h"

extern PyType_Spec tasks_spec;
extern PyType_Spec fast_method_spec;
PyObject *queue_set_tasks(PyObject *object, PyObject *tasks);

#endif
