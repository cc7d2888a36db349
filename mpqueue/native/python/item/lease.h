/* lease.h - Item.extend_lease(), and deliveries that ended because their lease expired. */
#ifndef MPQ_PYTHON_ITEM_LEASE_H
#define MPQ_PYTHON_ITEM_LEASE_H

#include "python/handle/objects.h"

/* The duration of the sleep in pause_busy_loop(). mpqueue/stores/in_flight.py uses the same
 * value. */
#define BUSY_LOOP_PAUSE_NS 1000000

PyObject *item_extend_lease(PyObject *object, PyObject *seconds);
/* Sleeps for BUSY_LOOP_PAUSE_NS without the GIL, so that a loop that keeps reserving an item and
 * returning it to the queue does not use a whole CPU. */
void pause_busy_loop(void);

/* Logs a warning about item `seq` by calling the function `name` of mpqueue._checks.blame. Does
 * nothing if the consumer is closed, unless role_auto_close() closed it. This runs Python code, but
 * never raises. */
void item_report(struct role *role, const char *name, uint64_t seq);
/* Call this after a reserve. It can log two warnings, and logs neither if the consumer is closed:
 * - A lease has expired since the previous call.
 * - This consumer has begun to retry a suspect. A suspect is an item that reached max_attempts
 *   through a failure that another item may have caused (see retry/isolation.c). This warning is
 *   logged at most once per consumer, and never after mpq_supervise() or mpq_keep_order(). */
void redelivery_report(struct role *role);

/* Returns whether the delivery ended because its lease expired, and saves the answer in item->lost.
 * Call this before setting item->settled. Once that flag is set, the function only returns the
 * saved answer. */
bool item_is_lost(struct item_object *item);
PyObject *item_get_lost(PyObject *object, void *closure);
/* Handles the error of a call that settles an item. If the delivery had ended because its lease
 * expired, logs a warning and returns 0. Otherwise raises and returns -1. */
int item_settle_failed(struct item_object *item, mpq_status status, const struct mpq_error *error);

#endif
