/* process.c - Identify the calling process and thread.
 *
 * I1. The cached key is updated in a forked child before fork() returns. */
#include "python/support/process.h"

#include <pthread.h>
#include <unistd.h>

/* The lower half is the process ID, and the upper half increases with each fork. The key is 0 if
 * fork() does not keep it up to date. */
static uint64_t cached_key;

static void update_key(void)
{
    cached_key = ((cached_key >> 32) + 1) << 32 | (uint32_t)getpid();
}

/* Unlike os.register_at_fork(), pthread_atfork() also covers a fork by an embedding C program. */
static void cache_key(void)
{
    if (pthread_atfork(NULL, NULL, update_key) == 0)
        update_key();
}

uint64_t process_key(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    (void)pthread_once(&once, cache_key);
    return cached_key != 0 ? cached_key : (uint32_t)getpid();
}

bool is_main_thread(void)
{
    /* On Linux, the ID of the main thread is the process ID. */
    return PyThread_get_thread_native_id() == (uint32_t)process_key();
}
