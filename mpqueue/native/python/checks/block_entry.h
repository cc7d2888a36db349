/* block_entry.h - Refuse to enter a `with` block that would ack too early. */
#ifndef MPQ_PYTHON_CHECKS_BLOCK_ENTRY_H
#define MPQ_PYTHON_CHECKS_BLOCK_ENTRY_H

#include "python/support/state.h"

/* Imports the check in advance, because imports fail while Python is exiting. Returns 0 or -1. */
int block_entry_load(struct state *state);
/* Raises UnsettledItem if the `with` block that the caller is entering would ack too early. */
int block_entry_check(struct state *state);

#endif
