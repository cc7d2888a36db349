/* kernel.h - The parts of the Linux system call interface that some C libraries do not declare.
 *
 * The kernel's own headers are an optional package on musl systems, and they conflict with the
 * headers of some C library versions. These definitions are the same on x86-64 and AArch64. */
#ifndef MPQ_BASE_KERNEL_H
#define MPQ_BASE_KERNEL_H

#include <stdint.h>
#include <sys/ioctl.h>

#define MPQ_SYS_PIDFD_OPEN 434
#define MPQ_FUTEX_WAIT 0
#define MPQ_FUTEX_WAKE 1
#define MPQ_RENAME_NOREPLACE 1
#define MPQ_MADV_POPULATE_WRITE 23

#define MPQ_FS_IOC_GETFLAGS _IOR('f', 1, long)
#define MPQ_FS_IOC_SETFLAGS _IOW('f', 2, long)
#define MPQ_FS_NOCOW_FL 0x00800000

#define MPQ_BTRFS_MAGIC 0x9123683Eu
#define MPQ_EXT4_MAGIC 0xEF53u
#define MPQ_F2FS_MAGIC 0xF2F52010u
#define MPQ_XFS_MAGIC 0x58465342u

struct mpq_btrfs_info {
    uint64_t max_id, num_devices;
    uint8_t fsid[16];
    uint8_t unused[992];
};
#define MPQ_BTRFS_IOC_FS_INFO _IOR(0x94, 31, struct mpq_btrfs_info)

#define MPQ_STATX_TYPE 0x001u
#define MPQ_STATX_MODE 0x002u
#define MPQ_STATX_NLINK 0x004u
#define MPQ_STATX_INO 0x100u
#define MPQ_STATX_SIZE 0x200u
#define MPQ_STATX_BLOCKS 0x400u

struct mpq_statx {
    uint32_t stx_mask, stx_blksize;
    uint64_t stx_attributes;
    uint32_t stx_nlink, stx_uid, stx_gid;
    uint16_t stx_mode, padding;
    uint64_t stx_ino, stx_size, stx_blocks, stx_attributes_mask;
    uint64_t timestamps[8];
    uint32_t stx_rdev_major, stx_rdev_minor, stx_dev_major, stx_dev_minor;
    uint64_t unused[14];
};
static_assert(sizeof(struct mpq_statx) == 256, "the kernel writes 256 bytes");

#endif
