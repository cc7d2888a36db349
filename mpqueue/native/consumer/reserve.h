/* reserve.h - Find items to deliver. */
#ifndef MPQ_CONSUMER_RESERVE_H
#define MPQ_CONSUMER_RESERVE_H

#include "include/mpq.h"

/* consumer->mutex held. The walk meets one more item, which joins the ready ones.
 * MPQ_EMPTY: there is none. */
mpq_status mpq_scan_ahead(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
