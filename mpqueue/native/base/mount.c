/* mount.c - Identify one mounting of a filesystem.
 *
 * If a filesystem fails and is mounted again, it loses its unsynced changes as in a power cut, but
 * the boot id stays the same. The kernel's own mount ids cannot reveal this, because they differ
 * between the mount namespaces of a healthy filesystem. However, a filesystem creates a directory
 * under /sys/fs whenever it is mounted, and that directory always gets a new inode number.
 *
 * I1. Two nonzero results for the same file differ only if its filesystem was mounted again. */
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "include/mpq.h"
#include "base/kernel.h"

static uint64_t sysfs_inode(const char *type, const char *name)
{
    char path[PATH_MAX];
    struct stat found;
    snprintf(path, sizeof path, "/sys/fs/%s/%.255s", type, name);
    return stat(path, &found) == 0 ? found.st_ino : 0;
}

/* Most filesystems name their directory after the block device, as in /sys/fs/ext4/sda1. */
static uint64_t by_device(const char *type, int fd)
{
    struct stat file;
    char link[64], target[PATH_MAX] = "";
    if (fstat(fd, &file) != 0)
        return 0;
    snprintf(link, sizeof link, "/sys/dev/block/%u:%u", major(file.st_dev), minor(file.st_dev));
    if (readlink(link, target, sizeof target - 1) < 0)
        return 0;
    const char *slash = strrchr(target, '/');
    return slash != nullptr ? sysfs_inode(type, slash + 1) : 0;
}

/* btrfs can span several devices, so it names its directory after the filesystem's UUID. */
static uint64_t by_uuid(int fd)
{
    struct mpq_btrfs_info info = {};
    if (syscall(SYS_ioctl, fd, MPQ_BTRFS_IOC_FS_INFO, &info) != 0)
        return 0;
    char name[37], *end = name;
    for (int i = 0; i < 16; i++)
        end += sprintf(end, i == 4 || i == 6 || i == 8 || i == 10 ? "-%02x" : "%02x", info.fsid[i]);
    return sysfs_inode("btrfs", name);
}

uint64_t mpq_mount_id(int fd)
{
    struct statfs fs;
    if (fstatfs(fd, &fs) != 0)
        return 0;
    switch ((uint32_t)fs.f_type) {
    case MPQ_EXT4_MAGIC: return by_device("ext4", fd);
    case MPQ_XFS_MAGIC: return by_device("xfs", fd);
    case MPQ_F2FS_MAGIC: return by_device("f2fs", fd);
    case MPQ_BTRFS_MAGIC: return by_uuid(fd);
    default: return 0;
    }
}
