/* settings.h - Finish an interrupted change of a queue's settings (its options and sealed flag). */
#ifndef MPQ_QUEUE_SETTINGS_H
#define MPQ_QUEUE_SETTINGS_H

#include "include/mpq.h"

/* Finishes a change of the settings if the process that was making it has died: syncs the meta
 * file, and copies its settings to the control file. If that fails, or if meta is locked, a later
 * call tries again. */
void mpq_settings_finish(struct mpq_queue *queue);

#endif
