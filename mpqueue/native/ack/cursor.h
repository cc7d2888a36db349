/* cursor.h - The cursor file, which makes acks durable, and the thread that writes it. */
#ifndef MPQ_ACK_CURSOR_H
#define MPQ_ACK_CURSOR_H

#include "include/mpq.h"

/* Writes the current acks and counters to the older cursor slot, and syncs the file. The caller
 * holds neither consumer->mutex nor cursor_mutex. */
mpq_status mpq_cursor_write(struct mpq_consumer *consumer, struct mpq_error *error);

/* Reads cursor slot `index`, one of the file's two copies of the acks, into `slot`, a buffer of
 * MPQ_CURSOR_SLOT_BYTES. Returns 0 if the slot is valid, 1 if it is invalid, or -1 with errno
 * set. */
int mpq_cursor_read(struct mpq_queue *queue, int fd, int index, uint8_t *slot);

/* Prepares a cursor slot for writing to disk, by filling in its size, magic number, format version,
 * queue UUID and checksum. The caller has filled in the ack bitmap and its length. Returns the
 * number of bytes to write. */
uint64_t mpq_cursor_finalize(struct mpq_queue *queue, uint8_t *slot);

/* Opens and syncs the cursor file. Creates it if it is missing, and extends it if it is short. */
mpq_status mpq_cursor_open(struct mpq_queue *queue, int *fd, struct mpq_error *error);

/* Returns the number of bytes that mpq_cursor_open() must allocate to recreate a missing cursor
 * file or to extend a truncated one. Returns 0 if the file has its full size, or if stat() fails
 * with an error other than ENOENT. */
uint64_t mpq_cursor_missing_bytes(struct mpq_queue *queue);

/* Opens the cursor file for a new consumer, and reads both slots to find the one to write next. */
mpq_status mpq_cursor_attach(struct mpq_consumer *consumer, struct mpq_error *error);

/* Starts or wakes the cursor writer thread if it has new work:
 * - A segment can be freed.
 * - A lease or delay ends before the thread would otherwise wake.
 * - Acks need to be synced, and the durability policy is `group` or `interval`.
 *
 * Does nothing if the queue is poisoned or mpq_cursor_writer_stop() was called. The caller holds
 * consumer->mutex. */
void mpq_cursor_writer_notify(struct mpq_consumer *consumer);
void mpq_cursor_writer_stop(struct mpq_consumer *consumer);

/* Returns true if the writer thread could not be started, and it is time to try again. */
bool mpq_cursor_writer_retry_due(struct mpq_consumer *consumer);
/* If mpq_cursor_writer_retry_due() is true, tries again to start the writer thread and returns
 * true. If the writer thread still cannot be started, the calling thread syncs the acks and frees
 * segments instead. */
bool mpq_cursor_writer_retry(struct mpq_consumer *consumer);

/* Starts the cursor writer thread for a new consumer in any of these cases:
 * - Previous consumers left delayed items.
 * - Previous consumers left segment files that must be freed.
 * - The durability policy is `interval`. */
void mpq_cursor_writer_start(struct mpq_consumer *consumer);
/* Writes all acks to disk. The cursor file has two slots, and a segment can be freed only when both
 * show that its items are resolved. This function therefore writes both slots if that allows a
 * segment to be freed. */
mpq_status mpq_cursor_sync_on_close(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
