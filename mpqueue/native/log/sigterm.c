/* sigterm.c - Let the interval policy's timers flush before SIGTERM kills the process.
 *
 * SIGTERM ends processes routinely: multiprocessing.Pool sends it to its idle workers at the end of
 * a `with` block. A process that SIGTERM kills runs no exit handlers, so its latest items could
 * remain unflushed unless a consumer is running and flushes them.
 *
 * I1. The handler is installed only if SIGTERM has its default action. After waiting for the
 *     timers, the handler still lets SIGTERM kill the process.
 * I2. The handler waits only a limited time for the timers, because the thread that it interrupted
 *     may hold a lock that the flush needs. */
#include "log/sigterm.h"

#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <unistd.h>

#define WAIT_STEP_MS 5
#define WAIT_STEPS 100

static atomic_uint holds;
static atomic_bool pending;

static void on_sigterm(int number)
{
    struct sigaction current;
    /* Do nothing if another handler has replaced this one and is calling it. That handler decides
     * whether the process exits. */
    if (sigaction(number, nullptr, &current) != 0 || current.sa_handler != on_sigterm)
        return;
    atomic_store(&pending, true);
    for (int step = 0; step < WAIT_STEPS && atomic_load(&holds) != 0; step++)
        (void)poll(nullptr, 0, WAIT_STEP_MS);
    (void)signal(number, SIG_DFL);
    (void)raise(number); /* The signal is delivered when this handler returns. */
}

static void reset_in_child(void)
{
    atomic_store(&holds, 0);
    atomic_store(&pending, false);
}

static void register_fork_handler(void)
{
    (void)pthread_atfork(nullptr, nullptr, reset_in_child);
}

void mpq_sigterm_hold(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    (void)pthread_once(&once, register_fork_handler);
    atomic_fetch_add(&holds, 1);
    struct sigaction action = {.sa_handler = on_sigterm, .sa_flags = SA_ONSTACK}, old;
    /* Install the handler only if SIGTERM would kill the process. That excludes process 1, which
     * ignores SIGTERM by default. */
    if (sigaction(SIGTERM, nullptr, &old) != 0 || old.sa_handler != SIG_DFL || getpid() == 1)
        return;
    sigfillset(&action.sa_mask);
    if (sigaction(SIGTERM, &action, &old) == 0 && old.sa_handler != SIG_DFL)
        /* Another thread has just installed its own handler, so put that handler back. */
        (void)sigaction(SIGTERM, &old, nullptr);
}

void mpq_sigterm_release(void)
{
    atomic_fetch_sub(&holds, 1);
}

bool mpq_sigterm_pending(void)
{
    return atomic_load_explicit(&pending, memory_order_relaxed);
}
