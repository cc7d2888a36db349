/* put.h - Puts that the core itself makes. */
#ifndef MPQ_PRODUCER_PUT_H
#define MPQ_PRODUCER_PUT_H

#include "include/mpq.h"
#include "producer/claim.h"

/* Copies of what is in the queue, durable when this returns MPQ_OK (not under none); waits
 * for no room. */
mpq_status mpq_put_copies(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                          enum mpq_claim_kind terms, struct mpq_error *error);

#endif
