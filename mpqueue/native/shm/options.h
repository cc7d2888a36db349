/* options.h - Validation of queue options. */
#ifndef MPQ_SHM_OPTIONS_H
#define MPQ_SHM_OPTIONS_H

#include "include/mpq.h"

/* MPQ_MISMATCH if the queue lacks the requested codec, durability or deduplication. */
mpq_status mpq_options_check_match(struct mpq_queue *queue, uint32_t given,
                                   const struct mpq_options *wanted, struct mpq_error *error);

#endif
