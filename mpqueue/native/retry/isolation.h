/* isolation.h - Retry an item alone after a shared failure. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_ISOLATION_H
#define MPQ_RETRY_ISOLATION_H

#include "include/mpq.h"
#include "ack/inflight.h"
#include "ack/reread.h"

/* Decides what to do with a suspect that is ready and next in line. Returns MPQ_OK if it should be
 * delivered now, MPQ_EMPTY if nothing may be delivered while it waits for the items in flight,
 * MPQ_AGAIN if the suspect was delayed so that other items can be delivered, or MPQ_MEMORY. */
mpq_status mpq_isolate(struct mpq_consumer *consumer, struct mpq_entry *entry,
                       struct mpq_error *error);

/* Returns true if `item` must not be delivered while the current suspect is in flight, because the
 * latest attempt of `item` is unconfirmed, as after a crash. The exclusion has a time limit (see
 * isolation.c). The caller passes such an item to mpq_isolate(). */
bool mpq_isolation_excludes(struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Returns true if no item may be delivered now, because a suspect is in flight or is waiting for
 * the items in flight to finish. Returns false once the time limit has passed. */
bool mpq_isolation_blocks(struct mpq_consumer *consumer);

/* Records whether a reserve is withholding items because of a suspect. If it is, the time limit is
 * stored in the control file. */
void mpq_isolation_set_blocking(struct mpq_consumer *consumer, bool blocking);

#endif
