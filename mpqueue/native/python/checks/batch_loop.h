/* batch_loop.h - The BatchLoop type: an iterator that notices `break` and `return`. */
#ifndef MPQ_PYTHON_CHECKS_BATCH_LOOP_H
#define MPQ_PYTHON_CHECKS_BATCH_LOOP_H

#include "python/support/state.h"

extern PyType_Spec batch_loop_spec;

#endif
