/* refuse_newer.c - Refuse to open a queue if any of its files has a newer format version.
 *
 * The version of meta is checked whenever meta is read. The other files are checked here, before
 * recovery, which would otherwise treat a file that it cannot parse as corrupt and replace it.
 *
 * I1. The check modifies nothing.
 * I2. A flipped bit is not mistaken for a newer version. A version number is trusted only if the
 *     checksum that covers it is valid, or if both copies of the header contain the same number. */
#include "recovery/refuse_newer.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "log/segment.h"
#include "log/generations.h"

/* Every header starts with these fields. */
struct prefix {
    uint64_t magic;
    uint32_t version;
    uint32_t bytes; /* meaningful only in a cursor slot */
};

/* Describes where one kind of file stores its headers, and how their checksums are computed. */
struct file_kind {
    uint64_t magic;
    uint64_t second_copy; /* offset of the header's second copy, or 0 if there is none */
    uint64_t hash_offset, hashed_bytes, hash_seed;
    /* If true, the header states how many bytes its checksum covers (prefix.bytes), and
     * hashed_bytes is only an upper limit. */
    bool sized;
};

static uint32_t stated_version(const struct file_kind *kind, const uint8_t *header)
{
    struct prefix prefix;
    memcpy(&prefix, header, sizeof prefix);
    return prefix.magic == kind->magic ? prefix.version : 0;
}

/* Returns true if the header's checksum is valid. As a side effect, zeroes the checksum field in
 * `header`, because a cursor slot is hashed with that field zeroed. */
static bool checksum_is_valid(const struct file_kind *kind, uint8_t *header)
{
    uint64_t stored;
    memcpy(&stored, header + kind->hash_offset, sizeof stored);
    memset(header + kind->hash_offset, 0, sizeof stored);
    struct prefix prefix;
    memcpy(&prefix, header, sizeof prefix);
    const uint64_t bytes =
        kind->sized ? mpq_min64(prefix.bytes, kind->hashed_bytes) : kind->hashed_bytes;
    return stored == mpq_xxh64(header, bytes, kind->hash_seed);
}

/* Returns the format version in the headers in `data` if it is newer than MPQ_FORMAT_VERSION and is
 * confirmed by a valid checksum or by both copies of the header. Otherwise returns 0. */
static uint32_t newer_version(const struct file_kind *kind, uint8_t *data)
{
    uint8_t *const headers[2] = {data, data + kind->second_copy};
    const int copies = kind->second_copy != 0 ? 2 : 1;
    const bool agree =
        copies == 2 && stated_version(kind, headers[0]) == stated_version(kind, headers[1]);
    for (int i = 0; i < copies; i++) {
        const uint32_t version = stated_version(kind, headers[i]);
        if (version > MPQ_FORMAT_VERSION && (agree || checksum_is_valid(kind, headers[i])))
            return version;
    }
    return 0;
}

static mpq_status check_file(struct mpq_queue *queue, const char *name,
                             const struct file_kind *kind, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
    if (fd < 0 && mpq_errno_is_inconclusive(errno))
        return mpq_fail_open(error, queue->path, name);
    if (fd < 0)
        return MPQ_OK; /* Recovery reports files that are missing or inaccessible. */
    const uint64_t bytes = kind->second_copy + mpq_max64(kind->hashed_bytes, kind->hash_offset + 8);
    uint8_t *data = io->alloc(io, bytes);
    mpq_status status = MPQ_OK;
    struct stat file;
    uint32_t version;
    if (data == nullptr)
        status = mpq_fail_alloc(error, queue->path);
    else if (io->fstat(io, fd, &file) != 0 ||
             mpq_io_read(io, fd, data, mpq_min64(bytes, (uint64_t)file.st_size), 0) != 0)
        status = mpq_fail_errno(error, "%s: cannot read %s", queue->path, name);
    else if ((version = newer_version(kind, data)) != 0)
        status = mpq_fail_version(queue, name, version, error);
    io->free(io, data);
    io->close(io, fd);
    return status;
}

mpq_status mpq_versions_check(struct mpq_queue *queue, const struct mpq_generations *found,
                              struct mpq_error *error)
{
    const uint64_t identity = offsetof(struct mpq_control, identity_hash);
    const uint64_t slot = MPQ_CURSOR_SLOT_BYTES(queue->initial_options.window_items);
    const uint64_t header = offsetof(struct mpq_segment_header, hash);
    const struct file_kind control = {MPQ_CONTROL_MAGIC, 0, identity, identity, 0, false};
    const struct file_kind cursor = {
        MPQ_CURSOR_MAGIC, slot, offsetof(struct mpq_cursor_slot, hash), slot,
        queue->hash_seed, true};
    const struct file_kind segment = {
        MPQ_SEGMENT_MAGIC, MPQ_SEGMENT_HEADER_B, header, header, queue->hash_seed, false};
    mpq_status status = check_file(queue, "control", &control, error);
    if (status == MPQ_OK)
        status = check_file(queue, "cursor", &cursor, error);
    for (uint32_t i = 0; status == MPQ_OK && i < found->count; i++) {
        char name[MPQ_NAME_MAX];
        mpq_segment_name(found->list[i], name);
        status = check_file(queue, name, &segment, error);
    }
    return status;
}
