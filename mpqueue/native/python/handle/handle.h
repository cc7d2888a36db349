/* handle.h - The handle: the core queue that a Queue shares with its consumer and items. */
#ifndef MPQ_PYTHON_HANDLE_HANDLE_H
#define MPQ_PYTHON_HANDLE_HANDLE_H

#include "python/handle/objects.h"

void handle_release(struct handle *handle);
/* Passes the events that the core has recorded, such as a recovery or a loss of items, to
 * Queue._report_events for logging. If that method raises, the exception goes to error_report()
 * instead of failing the current operation. Does nothing if a close has started or an exception is
 * already set. */
void events_report(struct queue_object *queue);
/* Returns the handle. Raises Closed if __init__() has not run or a close has started. */
struct handle *handle_if_open(struct queue_object *queue);
/* Returns the handle even if it is closed. Raises Closed if __init__ has not run. */
struct handle *handle_of(struct queue_object *queue);
/* Checks the control file after values were read from it. Raises and returns false if the file was
 * truncated or overwritten, in which case those values are invalid. */
bool control_is_valid(struct handle *handle);
/* In a forked child, registers the handle as a new member of the queue, with the GIL released.
 * Without this step, the next core call would register the handle and could block while holding the
 * GIL. Fails only if a signal handler raised. */
int handle_join(struct handle *handle);
/* Returns true if the queue's codec encrypts items, whether or not this handle has the key. */
bool handle_is_encrypted(const struct handle *handle);
/* Returns the options of the queue, or the options that close() saved if the handle is closed. */
struct mpq_options handle_options(const struct handle *handle);

#endif
