/* trim.h - Free the disk blocks of resolved items in an old segment that still has unresolved
 * items. */
#ifndef MPQ_ACK_TRIM_H
#define MPQ_ACK_TRIM_H

#include "ack/inflight.h"

/* Trims every segment for which mpq_held_needs_trim() is true, except those that a zero-copy view,
 * a backup or a hard link may need. The caller holds cursor_mutex but not consumer->mutex, and has
 * armed a SIGBUS guard. */
void mpq_trim(struct mpq_consumer *consumer);

#endif
