/* options.h - Validation of queue options. */
#ifndef MPQ_SHM_OPTIONS_H
#define MPQ_SHM_OPTIONS_H

#include "include/mpq.h"

/* Compares the options that the caller specified with those of an existing queue. Returns
 * MPQ_MISMATCH if the queue has a different codec, weaker durability or a smaller key_window. */
mpq_status mpq_options_check_match(struct mpq_queue *queue, uint32_t given,
                                   const struct mpq_options *wanted, struct mpq_error *error);

#endif
