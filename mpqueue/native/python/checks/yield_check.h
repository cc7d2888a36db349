/* yield_check.h - Refuse to enter a `with` block in which a generator yields. */
#ifndef MPQ_PYTHON_CHECKS_YIELD_CHECK_H
#define MPQ_PYTHON_CHECKS_YIELD_CHECK_H

#include "python/support/state.h"

/* Raises UnsettledItem if the `with` block that the caller is entering contains a yield. */
int yield_refuse(struct state *state);

#endif
