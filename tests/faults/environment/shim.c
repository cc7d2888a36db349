/* LD_PRELOAD library that shifts the wall clock and injects faults into msync().
 *
 * MPQ_SHIM names a settings file that a test can change while the process runs. It holds four
 * int64 values:
 *   0. Seconds to add to the wall clock.
 *   1. Number of msync() calls to allow before raising SIGSTOP (negative: never stop).
 *   2. Number of msync() calls to allow before one call fails (negative: never fail).
 *   3. The errno of that failure. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static _Atomic int64_t *settings(void)
{
    static _Atomic int64_t *mapped;
    if (mapped == nullptr) {
        int fd = open(getenv("MPQ_SHIM"), O_RDWR | O_CLOEXEC);
        void *base = mmap(nullptr, 32, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
        if (fd < 0 || base == MAP_FAILED)
            abort();
        close(fd);
        mapped = base;
    }
    return mapped;
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
    long rc = syscall(SYS_clock_gettime, clock, now);
    if (rc == 0 && clock == CLOCK_REALTIME)
        now->tv_sec += settings()[0];
    return (int)rc;
}

int msync(void *base, size_t bytes, int flags)
{
    if (settings()[1] >= 0 && settings()[1]-- == 0)
        raise(SIGSTOP);
    if (settings()[2] >= 0 && settings()[2]-- == 0) {
        errno = (int)settings()[3];
        return -1;
    }
    return (int)syscall(SYS_msync, base, bytes, flags);
}
