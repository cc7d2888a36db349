/* waiter.h - Blocking core calls, which release the GIL and run Python's signal handlers. */
#ifndef MPQ_PYTHON_HANDLE_WAITER_H
#define MPQ_PYTHON_HANDLE_WAITER_H

#include "python/support/state.h"
#include "python/handle/objects.h"

/* The state of a blocking core call, which releases the GIL and periodically runs Python's signal
 * handlers. A signal handler that closed the queue would deadlock, because closing
 * waits for the interrupted call. Such a close is therefore deferred: the interrupted call fails
 * with Closed, and waiter_end performs the close. */
struct waiter {
    PyThreadState *thread;
    struct mpq_call call;
    struct handle *handle; /* NULL if the call does not use an open queue */
    /* For a put without a timeout, the Queue whose _put_blocked() method is called while the put
     * waits for space. NULL for any other call. */
    PyObject *producer;
    /* If a signal handler made this call, the call that the signal interrupted. Otherwise NULL. */
    struct waiter *outer;
};

void waiter_begin(struct waiter *waiter, struct handle *handle, uint64_t deadline_ns);
/* Sets *sleep to a new reference to gevent's sleep function if a wait should use it instead of
 * sleeping in the core, and otherwise to NULL. Returns -1 on error. */
int greenlet_sleeper(struct state *state, uint64_t deadline_ns, PyObject **sleep);
/* Sleeps for 0 to 16 ms by calling gevent's function `sleep`. The time grows with `round`, which is
 * the number of earlier sleeps in the same wait. Returns 1 after sleeping, 0 if the deadline had
 * already passed, or -1 on error. */
int greenlet_sleep(PyObject *sleep, unsigned round, uint64_t deadline_ns);
/* Ends a blocking call and reacquires the GIL. If a signal handler in this thread called close()
 * during the call, performs that close now, unless the thread is still inside another blocking call
 * on the handle. Returns MPQ_INTERRUPTED if a Python exception is set, for example because a signal
 * handler raised one, and otherwise `status`. */
mpq_status waiter_end(struct waiter *waiter, mpq_status status);
/* Returns whether this thread is inside a blocking call on the handle. */
bool waiter_is_active(const struct handle *handle);
/* Calls producer._put_blocked(), which warns or raises if a put seems to be stuck on a full queue.
 * Returns -1 if it raises. The call is skipped in these cases:
 * - `producer` is NULL.
 * - The handle is closing, or has not joined the queue since a fork.
 * - No put has had to wait for space since the consumer last freed some. */
int waiter_report_blocked(PyObject *producer, const struct handle *handle);

#endif
