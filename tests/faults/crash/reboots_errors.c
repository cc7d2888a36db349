/* reboots_errors.c - Make system calls and allocations fail at random for a while.
 *
 * io_errors.c fails every call of a few fixed scenarios. These errors instead hit the states that
 * earlier faults have left. When they end, the open handles must work again. */
#include <errno.h>

#include "reboots.h"

static struct mpq_io under;
static uint32_t kinds; /* one bit for each kind of call that can fail */
static uint32_t period; /* the average number of calls for each failure, or 0 if none fails */

static bool fails(unsigned kind, const char *name, int error)
{
    if (period == 0 || (kinds & 1u << kind) == 0 || below(period) != 0)
        return false;
    TRACE("    %s fails\n", name);
    errno = error;
    return true;
}

/* clang-format off */
#define CALLS \
    X(int, open, -1, EMFILE, (mpq_io *io, int dir, const char *name, int flags, mode_t mode), \
      (io, dir, name, flags, mode)) \
    X(int, list, -1, EMFILE, (mpq_io *io, int dir, int (*each)(void *, const char *), void *arg), \
      (io, dir, each, arg)) \
    X(void *, map, nullptr, ENOMEM, (mpq_io *io, int fd, size_t bytes, bool writable), \
      (io, fd, bytes, writable)) \
    X(void *, alloc, nullptr, ENOMEM, (mpq_io *io, size_t bytes), (io, bytes)) \
    X(int, stat, -1, ENOMEM, (mpq_io *io, int dir, const char *name, struct stat *out), \
      (io, dir, name, out)) \
    X(int, fstat, -1, ENOMEM, (mpq_io *io, int fd, struct stat *out), (io, fd, out)) \
    X(ssize_t, pread, -1, EIO, (mpq_io *io, int fd, void *data, size_t bytes, uint64_t at), \
      (io, fd, data, bytes, at)) \
    X(int, rename, -1, EIO, (mpq_io *io, int dir, const char *from, const char *to), \
      (io, dir, from, to)) \
    X(int, link, -1, EIO, (mpq_io *io, int dir, const char *from, const char *to), \
      (io, dir, from, to)) \
    X(int, unlink, -1, EIO, (mpq_io *io, int dir, const char *name), (io, dir, name))

#define X(type, name, ...) KIND_##name,
enum { CALLS KINDS };
#undef X

#define X(type, name, failure, error, parameters, arguments) \
    static type failing_##name parameters \
    { \
        return fails(KIND_##name, #name, error) ? failure : under.name arguments; \
    }
CALLS
#undef X
/* clang-format on */

void errors_install(void)
{
    under = world.io;
    period = 0;
#define X(type, name, ...) world.io.name = failing_##name;
    CALLS
#undef X
}

void errors_toggle(void)
{
    kinds = below(2) == 0 ? 1u << below(KINDS) : below(1u << KINDS);
    period = period != 0 ? 0 : 1u << below(6);
    TRACE(period != 0 ? "errors begin\n" : "errors end\n");
}

bool errors_active(void)
{
    return period != 0;
}
