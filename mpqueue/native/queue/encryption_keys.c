/* encryption_keys.c - Read and extend the list of encryption key ids and check values in meta.
 *
 * A check value shows whether a process has the right key without revealing the key. A process
 * compares check values before it joins the queue, so opening with a wrong key changes nothing.
 *
 * I1. A key is added only if the newest stored key is still the one that the caller saw. */
#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "log/meta_snapshot.h"
#include "queue/open.h"

static void copy(struct mpq_meta_info *info, const struct mpq_meta_slot *meta)
{
    memcpy(info->uuid, meta->uuid, sizeof info->uuid);
    memcpy(info->codec, meta->options.codec, sizeof info->codec);
    info->encryption_key_count = meta->encryption_key_count;
    memcpy(info->encryption_keys, meta->encryption_keys, sizeof info->encryption_keys);
    memcpy(info->dedup_mask, meta->dedup_mask, sizeof info->dedup_mask);
}

mpq_status mpq_meta_info_read(const char *path, struct mpq_meta_info *info, struct mpq_error *error)
{
    const struct mpq_open_args args = {.path = path};
    struct mpq_queue *queue;
    struct mpq_meta_slot meta;
    mpq_status status = mpq_handle_open(&args, false, &queue, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_meta_read(queue, &meta, error);
    if (status == MPQ_OK)
        copy(info, &meta);
    mpq_free(queue);
    return status;
}

mpq_status mpq_meta_info_get(struct mpq_queue *queue, struct mpq_meta_info *info,
                             const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_meta_slot meta;
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    /* Make meta durable before reporting its keys. The user may delete the previous encryption key
     * after seeing a new one, so a power cut must not undo the addition of the new key. */
    status = mpq_meta_read_durable(queue, &meta, error);
    /* Update the copies of meta in the segments, because the process that added the newest
     * encryption key may have been killed before it updated them. */
    if (status == MPQ_OK && meta.encryption_key_count != 0)
        status = mpq_meta_snapshot_refresh(queue, error);
    if (status == MPQ_OK)
        copy(info, &meta);
    mpq_exit(queue);
    return status;
}

static bool keys_equal(const struct mpq_encryption_key *left,
                       const struct mpq_encryption_key *right)
{
    return left->id == right->id && memcmp(left->check, right->check, sizeof left->check) == 0;
}

struct addition {
    const struct mpq_encryption_key *newest;
    struct mpq_encryption_key key;
    const uint8_t *dedup_mask;
    bool stale;
};

static void add_key(struct mpq_meta_slot *meta, void *arg)
{
    struct addition *addition = arg;
    const struct mpq_encryption_key *newest =
        meta->encryption_key_count != 0 ? &meta->encryption_keys[meta->encryption_key_count - 1]
                                        : nullptr;
    addition->stale = (newest == nullptr) != (addition->newest == nullptr) ||
                      (newest != nullptr && !keys_equal(newest, addition->newest));
    if (addition->stale)
        return;
    if (meta->encryption_key_count == MPQ_MAX_ENCRYPTION_KEYS)
        memmove(meta->encryption_keys, meta->encryption_keys + 1,
                --meta->encryption_key_count * sizeof meta->encryption_keys[0]);
    meta->encryption_keys[meta->encryption_key_count++] = addition->key;
    memcpy(meta->dedup_mask, addition->dedup_mask, sizeof meta->dedup_mask);
}

mpq_status mpq_encryption_key_add(struct mpq_queue *queue, const struct mpq_encryption_key *newest,
                                  const struct mpq_encryption_key *key,
                                  const uint8_t dedup_mask[MPQ_DEDUP_MASK],
                                  const struct mpq_call *call, struct mpq_error *error)
{
    struct addition addition = {.newest = newest, .key = *key, .dedup_mask = dedup_mask};
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    addition.key.reserved = 0;
    addition.key.since = queue->io->wall_ns(queue->io);
    status = mpq_check_control(queue, error);
    if (status == MPQ_OK)
        status = mpq_meta_update(queue, add_key, &addition, call, error);
    /* Update the copies from which a repair restores `meta`. If they lacked the new encryption key,
     * the repaired queue would require the previous key, which the user may have deleted. */
    if (status == MPQ_OK && !addition.stale)
        status = mpq_meta_snapshot_refresh(queue, error);
    mpq_exit(queue);
    if (status == MPQ_OK && addition.stale)
        status = mpq_fail(error, MPQ_STALE,
                          "%s: another process added an encryption key at the same time; try again",
                          queue->path);
    return status;
}
