/* settings.h - Finish an interrupted change of the settings. */
#ifndef MPQ_QUEUE_SETTINGS_H
#define MPQ_QUEUE_SETTINGS_H

#include "include/mpq.h"

/* If a process died while changing the settings, makes those in meta durable and puts them into
 * effect. After a failure, or while meta is locked, the change is left to a later call. */
void mpq_settings_finish(struct mpq_queue *queue);

#endif
