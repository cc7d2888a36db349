/* emulator.c - Implement MADV_WIPEONFORK for tests that run under qemu-user.
 *
 * qemu 7.2 accepts this advice and ignores it. The linker option --wrap redirects the calls. */
#include <assert.h>
#include <pthread.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/mman.h>

#include "include/layout.h"

#define PAGES 256

int __real_madvise(void *address, size_t bytes, int advice);
int __real_munmap(void *address, size_t bytes);

static void *_Atomic pages[PAGES];

static void wipe(void)
{
    for (int i = 0; i < PAGES; i++)
        if (pages[i] != nullptr)
            memset(pages[i], 0, MPQ_PAGE);
}

[[gnu::constructor]] static void register_wipe(void)
{
    (void)pthread_atfork(nullptr, nullptr, wipe);
}

static bool replace(void *old, void *new)
{
    for (int i = 0; i < PAGES; i++) {
        void *expected = old;
        if (pages[i] == old && atomic_compare_exchange_strong(&pages[i], &expected, new))
            return true;
    }
    return false;
}

int __wrap_madvise(void *address, size_t bytes, int advice)
{
    if (advice != MADV_WIPEONFORK)
        return __real_madvise(address, bytes, advice);
    assert(bytes == MPQ_PAGE);
    return replace(nullptr, address) ? 0 : -1;
}

int __wrap_munmap(void *address, size_t bytes)
{
    (void)replace(address, nullptr);
    return __real_munmap(address, bytes);
}
