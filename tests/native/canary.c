/* canary.c - Deliberate bugs that verify that the sanitizers are working.
 *
 * usage: canary stray | overflow | race */
#include <limits.h>
#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

static volatile alignas(64) int plain;
static alignas(64) atomic_int written;

static void *racy_write(void *unused)
{
    plain = 1;
    atomic_store_explicit(&written, 1, memory_order_relaxed); /* Relaxed, to preserve the race. */
    return unused;
}

int main(int argc, char **argv)
{
    pthread_t thread;
    if (argc != 2)
        return 2;
    if (strcmp(argv[1], "stray") == 0) {
        char *volatile block = calloc(1, 8);
        plain = block[8];
        free(block);
    } else if (strcmp(argv[1], "overflow") == 0) {
        plain = INT_MAX;
        plain = plain + 1;
    } else if (pthread_create(&thread, nullptr, racy_write, nullptr) == 0) {
        while (atomic_load_explicit(&written, memory_order_relaxed) == 0)
            sched_yield();
        plain = 2;
        pthread_join(thread, nullptr);
    }
    return 0;
}
