/* notify_fd.h - The notification descriptor that event loops poll. */
#ifndef MPQ_CONSUMER_NOTIFY_FD_H
#define MPQ_CONSUMER_NOTIFY_FD_H

#include "include/mpq.h"

/* Clears the descriptor and resumes watching for items after a reserve found none. */
void mpq_notify_arm(struct mpq_consumer *consumer);

/* Stops and joins the notification thread. The caller holds no lock. */
void mpq_notify_stop(struct mpq_consumer *consumer);

#endif
