/* block_entry.h - Refuse to enter a `with` block that would ack too early. */
#ifndef MPQ_PYTHON_CHECKS_BLOCK_ENTRY_H
#define MPQ_PYTHON_CHECKS_BLOCK_ENTRY_H

#include "python/support/state.h"

/* Raises UnsettledItem if the `with` block that the caller is entering would ack too early. */
int block_entry_check(struct state *state);

#endif
