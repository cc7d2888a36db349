/* handle.c - Identity of an open queue, and the events that are reported to its caller.
 *
 * I1. The UUID in an item's id depends only on the epoch in which the item was written. An item
 *     therefore has the same id in a backup, although the backup has a UUID of its own. */
#include "shm/handle.h"

#include <fcntl.h>
#include <stdio.h>
#include <string.h>

#include "base/descriptor.h"

void mpq_event_post(struct mpq_queue *queue, uint32_t event)
{
    atomic_fetch_or_explicit(&queue->events, event, memory_order_relaxed);
}

uint32_t mpq_events_take(struct mpq_queue *queue, struct mpq_event_info *info)
{
    if (mpq_load(queue->events) == 0)
        return 0;
    uint32_t events = atomic_exchange(&queue->events, 0);
    *info = queue->event_info;
    if ((events & MPQ_EVENT_LOSS) != 0)
        queue->event_info.lost_items = queue->event_info.lost_bytes = 0;
    return events;
}

void mpq_semaphore_name_from_meta(const struct mpq_meta_slot *meta, char name[48])
{
    const uint8_t *uuid = meta->previous_uuid_count != 0 ? meta->own_uuid : meta->uuid;
    char *at = name + snprintf(name, 48, "/mpq-");
    for (int i = 0; i < 16; i++)
        at += snprintf(at, 3, "%02x", uuid[i]);
}

void mpq_load_identity(struct mpq_queue *queue, const struct mpq_meta_slot *meta)
{
    memcpy(queue->own_uuid, meta->previous_uuid_count != 0 ? meta->own_uuid : meta->uuid, 16);
    memcpy(queue->previous_uuids, meta->previous_uuids, sizeof queue->previous_uuids);
    queue->previous_uuid_count = meta->previous_uuid_count;
    mpq_semaphore_name_from_meta(meta, queue->semaphore_name);
}

const char *mpq_semaphore_name(const struct mpq_queue *queue)
{
    return queue->semaphore_name;
}

const uint8_t *mpq_uuid(const struct mpq_queue *queue)
{
    return queue->own_uuid;
}

const uint8_t *mpq_files_uuid(const struct mpq_queue *queue)
{
    return queue->uuid;
}

const uint8_t *mpq_item_uuid(const struct mpq_queue *queue, uint64_t epoch)
{
    for (uint32_t i = 0; i < queue->previous_uuid_count; i++)
        if (epoch <= queue->previous_uuids[i].epoch)
            return queue->previous_uuids[i].uuid;
    return queue->own_uuid;
}

bool mpq_created(const struct mpq_queue *queue)
{
    return queue->created;
}

uint64_t mpq_incarnation(const struct mpq_queue *queue)
{
    return queue->incarnation;
}

const char *mpq_path(const struct mpq_queue *queue)
{
    return queue->path;
}

int mpq_dir_fd(struct mpq_queue *queue)
{
    return mpq_descriptor_reopen(queue->io, &queue->directory, AT_FDCWD, queue->path,
                                 O_RDONLY | O_DIRECTORY);
}

int mpq_stat_own_file(struct mpq_queue *queue, const char *name, uint64_t inode, struct stat *out)
{
    /* Other code may have closed the directory's descriptor. mpq_dir_fd() detects that, but costs
     * two system calls, so first use the stored descriptor without checking it. If `name` then has
     * the expected inode, the descriptor must still refer to the queue directory. */
    mpq_io *io = queue->io;
    const int result = io->stat(io, atomic_load(&queue->directory.number), name, out);
    if (result == 0 && out->st_ino == inode && out->st_dev == queue->meta_device)
        return 0;
    return io->stat(io, mpq_dir_fd(queue), name, out);
}

int mpq_file_fd(struct mpq_queue *queue, struct mpq_descriptor *file, const char *name)
{
    const int fd = mpq_descriptor_get(queue->io, file);
    return fd >= 0 ? fd : mpq_descriptor_reopen(queue->io, file, mpq_dir_fd(queue), name, O_RDWR);
}

int mpq_meta_fd(struct mpq_queue *queue)
{
    return mpq_file_fd(queue, &queue->meta_file, "meta");
}

mode_t mpq_file_mode(struct mpq_queue *queue)
{
    struct stat meta;
    if (queue->io->fstat(queue->io, mpq_meta_fd(queue), &meta) != 0)
        return queue->initial_options.file_mode;
    return (meta.st_mode & 0666) | 0600;
}
