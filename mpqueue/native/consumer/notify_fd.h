/* notify_fd.h - The notification descriptor that event loops poll. */
#ifndef MPQ_CONSUMER_NOTIFY_FD_H
#define MPQ_CONSUMER_NOTIFY_FD_H

#include "include/mpq.h"

/* A look found nothing; consumer->mutex held. */
void mpq_notify_arm(struct mpq_consumer *consumer);

/* nothing held */
void mpq_notify_stop(struct mpq_consumer *consumer);

#endif
