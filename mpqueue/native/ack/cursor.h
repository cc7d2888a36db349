/* cursor.h - The cursor file, which makes acks durable, and the thread that writes it. */
#ifndef MPQ_ACK_CURSOR_H
#define MPQ_ACK_CURSOR_H

#include "include/mpq.h"

mpq_status mpq_cursor_write(struct mpq_consumer *consumer, struct mpq_error *error);

/* Reads and checks one slot into `slot` (MPQ_CURSOR_SLOT_BYTES); 0 valid, 1 not, -1 errno. */
int mpq_cursor_read(struct mpq_queue *queue, int fd, int index, uint8_t *slot);
void mpq_cursor_finalize(struct mpq_queue *queue, uint8_t *slot);

/* Opens, makes if missing, and syncs the cursor file. */
mpq_status mpq_cursor_open(struct mpq_queue *queue, int *fd, struct mpq_error *error);
mpq_status mpq_cursor_attach(struct mpq_consumer *consumer, struct mpq_error *error);

/* Under consumer->mutex: tells the helper that acks wait for the disk. */
void mpq_cursor_writer_notify(struct mpq_consumer *consumer);
void mpq_cursor_writer_stop(struct mpq_consumer *consumer);

/* A new consumer frees what those before it left; a last one writes what blocks its segments. */
void mpq_cursor_writer_start(struct mpq_consumer *consumer);
mpq_status mpq_cursor_sync_on_close(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
