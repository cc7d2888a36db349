/* appended_files.c - List the regular files that this process has open in append mode.
 *
 * The list is built in C because a loop in Python would release the GIL for each descriptor. With
 * 50 descriptors and one busy thread, that took more than 100 ms.
 *
 * I1. No listed file is opened or closed, so the locks and leases of its owner are unaffected. */
#include <fcntl.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

#include "include/mpq.h"

/* Returns a number above every open descriptor. Testing each lower number is several times faster
 * than listing /proc/self/fd. */
static int descriptor_bound(void)
{
    int size = 0;
    FILE *status = fopen("/proc/self/status", "re");
    if (status != nullptr) {
        for (char line[256]; size == 0 && fgets(line, sizeof line, status) != nullptr;)
            if (sscanf(line, "FDSize: %d", &size) != 1)
                size = 0;
        fclose(status);
    }
    /* If the file cannot be opened, the process has probably used up its descriptors. */
    const long limit = sysconf(_SC_OPEN_MAX), fallback_max = 1 << 20;
    return size != 0 ? size : (int)(limit > 0 && limit < fallback_max ? limit : fallback_max);
}

int mpq_list_appended(struct mpq_appended_file *files, int capacity)
{
    int count = 0;
    for (int fd = 0, bound = descriptor_bound(); fd < bound; fd++) {
        struct stat found;
        const int flags = fcntl(fd, F_GETFL);
        if (flags >= 0 && (flags & O_APPEND) != 0 && mpq_fstat(fd, &found) == 0 &&
            S_ISREG(found.st_mode) && found.st_nlink != 0 && count++ < capacity)
            files[count - 1] =
                (struct mpq_appended_file){fd, found.st_dev, found.st_ino, (uint64_t)found.st_size};
    }
    return count;
}
