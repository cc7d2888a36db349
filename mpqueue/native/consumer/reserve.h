/* reserve.h - Find items to deliver. */
#ifndef MPQ_CONSUMER_RESERVE_H
#define MPQ_CONSUMER_RESERVE_H

#include "include/mpq.h"

/* Scans one more item and adds it to the ready heap. Returns MPQ_EMPTY if there is none. */
mpq_status mpq_scan_ahead(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
