/* process.c - Identify the calling process and thread.
 *
 * I1. The cached process ID is updated in a forked child before fork() returns. */
#include "python/support/process.h"

#include <pthread.h>
#include <unistd.h>

static pid_t cached_pid; /* 0 if fork() does not keep it up to date */

static void update_pid(void)
{
    cached_pid = getpid();
}

/* Unlike os.register_at_fork(), pthread_atfork() also covers a fork by an embedding C program. */
static void cache_pid(void)
{
    if (pthread_atfork(NULL, NULL, update_pid) == 0)
        update_pid();
}

pid_t current_pid(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    (void)pthread_once(&once, cache_pid);
    return cached_pid != 0 ? cached_pid : getpid();
}

bool is_main_thread(void)
{
    /* On Linux, the ID of the main thread is the process ID. */
    return (pid_t)PyThread_get_thread_native_id() == current_pid();
}
