/* error.c - Status names and the formatting of error messages.
 *
 * I1. A message is always NUL-terminated. A message that is too long keeps its end, which states
 *     the remedy. */
#include "base/error.h"

#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#include "include/mpq.h"

const char *mpq_status_name(mpq_status status)
{
    switch (status) {
    case MPQ_OK: return "ok";
    case MPQ_AGAIN: return "again";
    case MPQ_FLUSH: return "flush";
    case MPQ_EMPTY: return "empty";
    case MPQ_TIMEOUT: return "timeout";
    case MPQ_INTERRUPTED: return "interrupted";
    case MPQ_FULL: return "full";
    case MPQ_CLOSED: return "closed";
    case MPQ_SEALED: return "sealed";
    case MPQ_TOO_LARGE: return "too large";
    case MPQ_CONSUMER_BUSY: return "consumer busy";
    case MPQ_STALE: return "stale item";
    case MPQ_CORRUPT: return "corrupt";
    case MPQ_POISONED: return "poisoned";
    case MPQ_FLUSH_FAILED: return "flush failed";
    case MPQ_NO_SPACE: return "no space";
    case MPQ_NOT_A_QUEUE: return "not a queue";
    case MPQ_REMOVED: return "queue removed";
    case MPQ_FORMAT: return "format";
    case MPQ_MISMATCH: return "options mismatch";
    case MPQ_FILESYSTEM: return "unsupported filesystem";
    case MPQ_LOCK_TIMEOUT: return "lock timeout";
    case MPQ_ATTACHED: return "attached";
    case MPQ_FORKED: return "forked";
    case MPQ_INVALID: return "invalid";
    case MPQ_SYSTEM: return "system";
    case MPQ_MEMORY: return "memory";
    case MPQ_INTERNAL: return "internal";
    }
    return "unknown";
}

const char *mpq_full_reason_name(uint32_t reason)
{
    switch (reason) {
    case MPQ_FULL_CAPACITY: return "capacity";
    case MPQ_FULL_BYTES: return "bytes";
    case MPQ_FULL_RING: return "ring";
    default: return "unknown";
    }
}

#define TEXT_MAX 5120 /* enough for the longest path plus the message */

/* Copies `text` into error->message. Text that is too long is shortened in the middle, which
 * preserves the remedy at its end. */
static void message_set(struct mpq_error *error, const char *text)
{
    const size_t capacity = sizeof error->message - 1, head = capacity / 3, length = strlen(text);
    if (length <= capacity) {
        memcpy(error->message, text, length + 1);
        return;
    }
    const size_t tail = capacity - head - 3;
    memcpy(error->message, text, head);
    memcpy(error->message + head, "...", 3);
    memcpy(error->message + head + 3, text + length - tail, tail + 1);
}

static void fill(struct mpq_error *error, mpq_status status, int os_errno, const char *suffix,
                 const char *format, va_list arguments)
{
    char text[TEXT_MAX];
    memset(error, 0, offsetof(struct mpq_error, message));
    error->status = status;
    error->os_errno = os_errno;
    error->pid = -1;
    vsnprintf(text, sizeof text, format, arguments);
    if (os_errno != 0) {
        const size_t used = strlen(text);
        snprintf(text + used, sizeof text - used, ": %s%s", strerror(os_errno), suffix);
    }
    message_set(error, text);
}

mpq_status mpq_fail(struct mpq_error *error, mpq_status status, const char *format, ...)
{
    if (error != nullptr) {
        va_list arguments;
        va_start(arguments, format);
        fill(error, status, 0, "", format, arguments);
        va_end(arguments);
    }
    return status;
}

/* Returns the remedy to append to the message for an errno, or an empty string. */
static const char *remedy_for(int os_errno)
{
    switch (os_errno) {
    case ENOSPC:
    case EDQUOT: return "; existing items are unchanged, so free space on the disk and try again";
    case EACCES:
    case EPERM:
        return "; this user may not write to the queue. Check the owner and mode of the directory "
               "and its files. To share the queue with a group, use `chgrp -R` and `chmod -R "
               "g+rwX`";
    case EROFS: return "; only inspect(), peek and export work on a read-only filesystem";
    case EMFILE: return "; raise the open file limit (ulimit -n) or close other files";
    case ENFILE: return "; close other files or raise the system-wide limit (fs.file-max)";
    case ENOMEM: return "; free memory, or raise the limits (ulimit -v, vm.max_map_count)";
    case EFBIG: return "; raise the file size limit (ulimit -f)";
    case EBADF:
        return "; other code in this process closed a descriptor of the queue, and the file is no "
               "longer accessible at its path: open the queue again";
    case ELOOP: return "; queue files must be regular files, not symbolic links or special files";
    case EIO: return "; check the kernel log for disk errors";
    default: return "";
    }
}

mpq_status mpq_fail_errno(struct mpq_error *error, const char *format, ...)
{
    int saved = errno;
    mpq_status status = MPQ_SYSTEM;
    if (saved == ENOSPC || saved == EDQUOT)
        status = MPQ_NO_SPACE;
    else if (saved == ENOMEM)
        status = MPQ_MEMORY;
    if (error != nullptr) {
        va_list arguments;
        va_start(arguments, format);
        fill(error, status, saved, remedy_for(saved), format, arguments);
        va_end(arguments);
    }
    errno = saved;
    return status;
}

mpq_status mpq_fail_boot_id(struct mpq_error *error, const char *path)
{
    if (errno != ENOENT && errno != EACCES && errno != EPERM)
        return mpq_fail_errno(error, "%s: cannot read the kernel's boot id", path);
    const int saved = errno;
    mpq_fail(error, MPQ_SYSTEM,
             "%s: cannot read /proc/sys/kernel/random/boot_id (%s), which mpqueue needs to detect "
             "a reboot; mount all of /proc, or remove ProcSubset=pid from the systemd unit",
             path, strerror(saved));
    if (error != nullptr)
        error->os_errno = saved;
    return MPQ_SYSTEM;
}

mpq_status mpq_fail_open(struct mpq_error *error, const char *path, const char *name)
{
    if (errno != ENOSPC && errno != EDQUOT)
        return mpq_fail_errno(error, "%s: cannot open %s", path, name);
    return mpq_fail_errno(error,
                          "%s: cannot open %s, because a file in a read-only layer, such as a "
                          "container image, must first be copied (`mpqueue doctor` reports the "
                          "space needed)",
                          path, name);
}

mpq_status mpq_fail_alloc(struct mpq_error *error, const char *path)
{
    return mpq_fail(error, MPQ_MEMORY, "%s: out of memory%s", path, remedy_for(ENOMEM));
}

bool mpq_errno_is_inconclusive(int code)
{
    return code != ENOENT && code != EACCES && code != EPERM && code != ELOOP && code != EISDIR &&
           code != ENXIO;
}
