/* sigterm.c - Let the interval policy's timers flush before SIGTERM kills the process.
 *
 * SIGTERM ends processes routinely: multiprocessing.Pool sends it to its idle workers at the end of
 * a `with` block. No exit handler runs then, and no other process knows that a flush is due.
 *
 * I1. The handler replaces only the default action, and the process still dies from SIGTERM.
 * I2. The wait is limited, because the interrupted thread may hold a lock that the flush needs. */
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
    /* A handler that was installed later may call this one. The signal is then not fatal. */
    if (sigaction(number, NULL, &current) != 0 || current.sa_handler != on_sigterm)
        return;
    atomic_store(&pending, true);
    for (int step = 0; step < WAIT_STEPS && atomic_load(&holds) != 0; step++)
        (void)poll(NULL, 0, WAIT_STEP_MS);
    (void)signal(number, SIG_DFL);
    (void)raise(number); /* It is delivered when this handler returns. */
}

static void reset_in_child(void)
{
    atomic_store(&holds, 0);
    atomic_store(&pending, false);
}

static void register_fork_handler(void)
{
    (void)pthread_atfork(NULL, NULL, reset_in_child);
}

void mpq_sigterm_hold(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    (void)pthread_once(&once, register_fork_handler);
    atomic_fetch_add(&holds, 1);
    struct sigaction action = {.sa_handler = on_sigterm, .sa_flags = SA_ONSTACK}, old;
    /* For process 1, the default action is to ignore the signal. */
    if (sigaction(SIGTERM, NULL, &old) != 0 || old.sa_handler != SIG_DFL || getpid() == 1)
        return;
    sigfillset(&action.sa_mask);
    if (sigaction(SIGTERM, &action, &old) == 0 && old.sa_handler != SIG_DFL)
        (void)sigaction(SIGTERM, &old, NULL); /* Another thread has just installed a handler. */
}

void mpq_sigterm_release(void)
{
    atomic_fetch_sub(&holds, 1);
}

bool mpq_sigterm_pending(void)
{
    return atomic_load_explicit(&pending, memory_order_relaxed);
}
