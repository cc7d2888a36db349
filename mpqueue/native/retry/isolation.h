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

/* Returns true if `item` must wait for the suspect that is in flight. This applies, for a limited
 * time, if `item` was itself part of a shared failure such as a crash, and so might cause another.
 * The caller then passes `item` to mpq_isolate(), which delays it. */
bool mpq_isolation_excludes(struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Returns true if no item may be delivered now, because a suspect is in flight or is waiting for
 * the items in flight to finish. Returns false once the time limit has passed. */
bool mpq_isolation_blocks(struct mpq_consumer *consumer);

/* Records whether a reserve is withholding items because of a suspect. If it is, the time limit is
 * stored in the control file. */
void mpq_isolation_set_blocking(struct mpq_consumer *consumer, bool blocking);

#endif
