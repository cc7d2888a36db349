/* outputs.c - List the regular files that this process writes sequentially, such as logs.
 *
 * The list is built in C because a loop in Python would release the GIL for each descriptor. With
 * 50 descriptors and one busy thread, that took more than 100 ms.
 *
 * I1. No listed file is opened, closed or moved to another offset, so its owner is unaffected. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "include/mpq.h"

static bool is_output(int fd)
{
    struct stat found;
    const int flags = fcntl(fd, F_GETFL);
    if (flags < 0 || (flags & O_ACCMODE) == O_RDONLY || mpq_fstat(fd, &found) != 0 ||
        !S_ISREG(found.st_mode) || found.st_nlink == 0)
        return false;
    /* Queues and SQLite databases are written with pwrite() or mmap(), so their offset stays 0. */
    return (flags & O_ACCMODE) == O_WRONLY || (flags & O_APPEND) || lseek(fd, 0, SEEK_CUR) > 0;
}

int mpq_list_outputs(int *fds, int capacity)
{
    DIR *directory = opendir("/proc/self/fd");
    if (directory == nullptr)
        return -1;
    int count = 0;
    for (const struct dirent *entry; errno = 0, (entry = readdir(directory)) != nullptr;) {
        const int fd = atoi(entry->d_name);
        if (entry->d_name[0] != '.' && is_output(fd) && count++ < capacity)
            fds[count - 1] = fd;
    }
    const int failure = errno;
    closedir(directory);
    errno = failure;
    return failure == 0 ? count : -1;
}
