/* process.c - Identify the calling process and thread.
 *
 * I1. The cached key is updated in a forked child before fork() returns. */
#include "python/support/process.h"

#include <pthread.h>
#include <stdatomic.h>
#include <unistd.h>

/* The value of process_key(). Its lower 32 bits are the process ID, and its upper 32 bits increase
 * with each fork. The value stays 0 if the fork handler that updates it could not be registered. */
static uint64_t cached_key;

static void update_key(void)
{
    cached_key = ((cached_key >> 32) + 1) << 32 | (uint32_t)getpid();
}

/* Sets cached_key, and arranges for it to be updated in forked children. pthread_atfork() is used
 * because os.register_at_fork() would miss a fork by a C program that embeds Python. */
static void cache_key(void)
{
    if (pthread_atfork(nullptr, nullptr, update_key) == 0)
        update_key();
}

uint64_t process_key(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    (void)pthread_once(&once, cache_key);
    return cached_key != 0 ? cached_key : (uint32_t)getpid();
}

uint64_t thread_key(void)
{
    static _Atomic uint64_t next_key = 1;
    static thread_local uint64_t key;
    if (key == 0)
        key = atomic_fetch_add_explicit(&next_key, 1, memory_order_relaxed);
    return key;
}

bool is_main_thread(void)
{
    /* On Linux, the ID of the main thread is the process ID. */
    return PyThread_get_thread_native_id() == (uint32_t)process_key();
}
