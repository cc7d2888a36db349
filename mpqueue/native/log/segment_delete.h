/* segment_delete.h - Delete the files of reclaimed segments. */
#ifndef MPQ_LOG_SEGMENT_DELETE_H
#define MPQ_LOG_SEGMENT_DELETE_H

#include "shm/handle.h"

/* Unlinks a segment file. Returns 0, or -1 with errno set if the unlink failed.
 *
 * Unlinking does not free a file's disk blocks while an idle handle has it mapped, so this function
 * also frees them explicitly. It skips that step if a zero-copy view, backup or hard link may need
 * the contents. */
int mpq_segment_delete(struct mpq_queue *queue, const char *name);

/* Deletes the files that are kept for reuse, so that their disk space can serve another purpose.
 * Returns true if it deleted any. The caller holds neither queue->mutex nor the header lock. */
bool mpq_segments_delete_kept(struct mpq_queue *queue);

#endif
