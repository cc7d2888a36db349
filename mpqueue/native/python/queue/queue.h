/* queue.h - The Queue type: opening, closing and options. */
#ifndef MPQ_PYTHON_QUEUE_QUEUE_H
#define MPQ_PYTHON_QUEUE_QUEUE_H

#include "python/support/cpython.h"

extern PyType_Spec queue_spec;

#endif
