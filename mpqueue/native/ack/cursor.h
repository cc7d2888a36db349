/* cursor.h - The cursor file, which makes acks durable, and the thread that writes it. */
#ifndef MPQ_ACK_CURSOR_H
#define MPQ_ACK_CURSOR_H

#include "include/mpq.h"

mpq_status mpq_cursor_write(struct mpq_consumer *consumer, struct mpq_error *error);

/* Reads one slot into a buffer of MPQ_CURSOR_SLOT_BYTES. Returns 0 if the slot is valid, 1 if it is
 * invalid, or -1 with errno set. */
int mpq_cursor_read(struct mpq_queue *queue, int fd, int index, uint8_t *slot);

/* Fills in the rest of a slot whose `window` field and ack bitmap are set. Returns the number of
 * bytes to write. */
uint64_t mpq_cursor_finalize(struct mpq_queue *queue, uint8_t *slot);

/* Opens and syncs the cursor file. Creates it if it is missing, and extends it if it is short. */
mpq_status mpq_cursor_open(struct mpq_queue *queue, int *fd, struct mpq_error *error);

/* Returns the disk space that mpq_cursor_open() needs because the file is lost or truncated. */
uint64_t mpq_cursor_missing_bytes(struct mpq_queue *queue);
mpq_status mpq_cursor_attach(struct mpq_consumer *consumer, struct mpq_error *error);

/* Starts or wakes the cursor writer thread if it has new work:
 * - A segment can be freed.
 * - A lease or delay ends before the thread would otherwise wake.
 * - Acks need to be synced, and the durability policy is `group` or `interval`.
 *
 * Does nothing if the queue is poisoned. The caller holds consumer->mutex. */
void mpq_cursor_writer_notify(struct mpq_consumer *consumer);
void mpq_cursor_writer_stop(struct mpq_consumer *consumer);

/* Starts the writer thread if previous consumers left segments to reclaim or delayed items, or if
 * the durability policy is `interval`. */
void mpq_cursor_writer_start(struct mpq_consumer *consumer);
/* Makes all acks durable, and writes both slots if that allows segments to be reclaimed. */
mpq_status mpq_cursor_sync_on_close(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
