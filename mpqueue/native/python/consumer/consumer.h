/* consumer.h - The Consumer type: opening, closing, attributes and the method table. */
#ifndef MPQ_PYTHON_CONSUMER_CONSUMER_H
#define MPQ_PYTHON_CONSUMER_CONSUMER_H

#include "python/support/cpython.h"

extern PyType_Spec consumer_spec;

#endif
