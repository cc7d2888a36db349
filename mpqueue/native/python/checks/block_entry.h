/* block_entry.h - Refuse to enter a `with` block that would ack too early. */
#ifndef MPQ_PYTHON_CHECKS_BLOCK_ENTRY_H
#define MPQ_PYTHON_CHECKS_BLOCK_ENTRY_H

#include "python/support/state.h"

/* Imports the Python function that block_entry_check() calls. This is done in advance, because
 * imports fail while Python is exiting. Returns 0 or -1. */
int block_entry_load(struct state *state);
/* Raises UnsettledItem if the `with` block that the caller is entering would ack its item before
 * the item is processed, for example because a generator yields inside the block. */
int block_entry_check(struct state *state);

#endif
