/* exit.h - Settle an item at the end of its `with` block. */
#ifndef MPQ_PYTHON_ITEM_EXIT_H
#define MPQ_PYTHON_ITEM_EXIT_H

#include "python/handle/objects.h"

PyObject *item_exit(PyObject *object, PyObject *args);

#endif
