/* notify_fd.h - The notification descriptor that event loops poll. */
#ifndef MPQ_CONSUMER_NOTIFY_FD_H
#define MPQ_CONSUMER_NOTIFY_FD_H

#include "include/mpq.h"

/* Called after a reserve found no item. Makes the eventfd that event loops poll unreadable, and
 * tells the notification thread to wait for items again. */
void mpq_notify_arm(struct mpq_consumer *consumer);

/* Stops and joins the notification thread. The caller holds no lock. */
void mpq_notify_stop(struct mpq_consumer *consumer);

#endif
