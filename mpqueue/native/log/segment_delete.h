/* segment_delete.h - Delete the files of reclaimed segments. */
#ifndef MPQ_LOG_SEGMENT_DELETE_H
#define MPQ_LOG_SEGMENT_DELETE_H

#include "shm/handle.h"

/* Unlinks a segment file, and frees its disk blocks unless a zero-copy view, backup or hard link
 * may need them. Unlinking alone would not free them while an idle handle has the file mapped. A
 * handle with a weak lock (see shm/file_lock.c) only unlinks the file. Returns 0, or -1 with errno
 * set if the unlink failed. */
int mpq_segment_delete(struct mpq_queue *queue, const char *name);

/* Deletes the files that are kept for reuse, so that their disk space can serve another purpose.
 * Returns true if it deleted any. The caller holds neither queue->mutex nor the header lock. */
bool mpq_segments_delete_kept(struct mpq_queue *queue);

#endif
