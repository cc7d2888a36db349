/* dedup.c - Deduplicate puts against the last key_window deduplication keys.
 *
 * Two unrelated windows appear in this file. The "deduplication window" consists of those keys. The
 * "window start" is the first sequence number in the consumer's ack window.
 *
 * The control file stores the hashes of the keys in a circular array. Keys are numbered in the
 * order of their items' sequence numbers. Each hash bucket chains its keys from newest to oldest. A
 * lookup stops at the first key outside the deduplication window, so keys never need to be removed.
 * The lookup, the claim and the insertion happen under one acquisition of the header lock, so only
 * one of two concurrent puts of a key adds an item.
 *
 * I1. A key is inserted after its frame is claimed and before that frame is published. If the
 *     producer dies in between, the claim becomes a gap.
 * I2. An insertion writes the slot, then `count`, then the bucket. A bucket thus never refers to
 *     a key above `count`, and a key can be missing from its bucket only if its producer died
 *     during the insertion.
 * I3. A key is ignored if its put failed and left a gap. To find out whether a put left a gap, a
 *     lookup normally reads the put's frame. It cannot do so below the window start, where the
 *     frame may have been reclaimed. The consumer therefore invalidates a gap's key before it
 *     resolves the gap.
 * I4. A lookup decides whether a put has finished by reading the put's first frame, because that
 *     frame is published last.
 * I5. Dead-lettering an item releases its key, so the next put of that key adds a new item. That
 *     holds even if the table has an older entry for the same key. The released entry still counts
 *     toward key_window.
 * I6. The key of a lost or purged item is released in the same way, before the item is resolved. */
#include "producer/dedup.h"

#include <stdlib.h>
#include <string.h>

#include "base/checksum.h"
#include "base/error.h"
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/flush.h"
#include "log/frame.h"
#include "log/segment.h"
#include "producer/claim.h"

/* ---- Keys are hashed with 128-bit SipHash-2-4 and a per-queue secret. With a predictable hash,
 * an attacker could choose colliding keys and cause items to be dropped. */

struct sip {
    uint64_t v[4];
};

static void sip_rounds(struct sip *sip, int rounds)
{
    uint64_t *v = sip->v;
    while (rounds-- > 0) {
        v[0] += v[1];
        v[2] += v[3];
        v[1] = xxh64_rotate(v[1], 13) ^ v[0];
        v[3] = xxh64_rotate(v[3], 16) ^ v[2];
        v[0] = xxh64_rotate(v[0], 32) + v[3];
        v[2] += v[1];
        v[3] = xxh64_rotate(v[3], 21) ^ v[0];
        v[1] = xxh64_rotate(v[1], 17) ^ v[2];
        v[2] = xxh64_rotate(v[2], 32);
    }
}

static void sip_word(struct sip *sip, uint64_t word)
{
    sip->v[3] ^= word;
    sip_rounds(sip, 2);
    sip->v[0] ^= word;
}

void mpq_siphash128(const uint64_t secret[2], const uint8_t *data, size_t length, uint64_t hash[2])
{
    struct sip sip = {{secret[0] ^ 0x736F6D6570736575ULL, secret[1] ^ 0x646F72616E646F6DULL ^ 0xEE,
                       secret[0] ^ 0x6C7967656E657261ULL, secret[1] ^ 0x7465646279746573ULL}};
    size_t at = 0;
    for (; at + 8 <= length; at += 8)
        sip_word(&sip, xxh64_load64(data + at));
    uint64_t last = (uint64_t)length << 56;
    for (unsigned shift = 0; at < length; at++, shift += 8)
        last |= (uint64_t)data[at] << shift;
    sip_word(&sip, last);
    sip.v[2] ^= 0xEE;
    sip_rounds(&sip, 4);
    hash[0] = sip.v[0] ^ sip.v[1] ^ sip.v[2] ^ sip.v[3];
    sip.v[1] ^= 0xDD;
    sip_rounds(&sip, 4);
    hash[1] = sip.v[0] ^ sip.v[1] ^ sip.v[2] ^ sip.v[3];
}

void mpq_dedup_hash(const struct mpq_queue *queue, const uint8_t *key, size_t length,
                    uint64_t hash[2])
{
    const uint64_t secret[2] = {queue->hash_seed,
                                xxh64_load64(queue->uuid) ^ xxh64_load64(queue->uuid + 8)};
    mpq_siphash128(secret, key, length, hash);
}

/* ---- the keys of one batch */

struct order {
    const struct mpq_dedup_key *key;
    uint32_t index;
};

static int by_hash(const void *left, const void *right)
{
    const struct order *a = left, *b = right;
    const int hashes = memcmp(a->key->hash, b->key->hash, sizeof a->key->hash);
    return hashes != 0 ? hashes : (a->index > b->index) - (a->index < b->index);
}

/* Links each deduplication key that is repeated within the batch to its first occurrence. Returns
 * false if memory runs out. */
static bool find_batch_duplicates(struct mpq_queue *queue, struct mpq_dedup_batch *keyed)
{
    struct order *order = queue->io->alloc(queue->io, keyed->count * sizeof *order);
    uint32_t count = 0;
    if (order == nullptr)
        return false;
    for (uint32_t i = 0; i < keyed->count; i++)
        if (keyed->keys[i].has_key)
            order[count++] = (struct order){&keyed->keys[i], i};
    qsort(order, count, sizeof *order, by_hash);
    for (uint32_t i = 1; i < count; i++)
        if (memcmp(order[i].key->hash, order[i - 1].key->hash, sizeof order[i].key->hash) == 0)
            keyed->keys[order[i].index].first_index = order[i - 1].key->first_index;
    queue->io->free(queue->io, order);
    return true;
}

static void select_new_items(struct mpq_dedup_batch *keyed)
{
    keyed->new_count = 0;
    for (uint32_t i = 0; i < keyed->count; i++)
        if (keyed->keys[i].first_index == i && !keyed->keys[i].duplicate)
            keyed->new_items[keyed->new_count++] = keyed->items[i];
}

mpq_status mpq_dedup_batch_init(struct mpq_queue *queue, struct mpq_dedup_batch *keyed,
                                const struct mpq_item_in *items, uint32_t count,
                                struct mpq_error *error)
{
    mpq_io *io = queue->io;
    memset(keyed, 0, sizeof *keyed);
    keyed->items = items;
    keyed->count = count;
    keyed->keys = &keyed->one_key;
    keyed->new_items = &keyed->one_item;
    if (queue->initial_options.key_window == 0)
        return mpq_fail(error, MPQ_MISMATCH,
                        "%s: cannot put with a deduplication key because the queue's key_window is "
                        "none; put without a key, or create a queue with key_window",
                        queue->path);
    if (count > 1) {
        keyed->keys = io->alloc(io, count * sizeof *keyed->keys);
        keyed->new_items = io->alloc(io, count * sizeof *keyed->new_items);
    }
    bool allocated = keyed->keys != nullptr && keyed->new_items != nullptr;
    for (uint32_t i = 0; i < count && allocated; i++) {
        struct mpq_dedup_key *key = &keyed->keys[i];
        size_t length;
        const uint8_t *bytes =
            mpq_extension_find(items[i].ext, items[i].ext_length, MPQ_EXT_KEY, &length);
        key->first_index = i;
        key->has_key = bytes != nullptr;
        if (key->has_key)
            mpq_dedup_hash(queue, bytes, length, key->hash);
    }
    if (allocated && (count <= 1 || find_batch_duplicates(queue, keyed))) {
        select_new_items(keyed);
        return MPQ_OK;
    }
    mpq_dedup_batch_free(queue, keyed);
    return mpq_fail_alloc(error, queue->path);
}

void mpq_dedup_batch_free(struct mpq_queue *queue, struct mpq_dedup_batch *keyed)
{
    if (keyed->keys != &keyed->one_key)
        queue->io->free(queue->io, keyed->keys);
    if (keyed->new_items != &keyed->one_item)
        queue->io->free(queue->io, keyed->new_items);
    keyed->keys = nullptr;
    keyed->new_items = nullptr;
}

/* ---- looking up keys */

static _Atomic uint64_t *bucket_of(const struct mpq_queue *queue, const uint64_t hash[2])
{
    return &mpq_dedup_buckets(
        queue)[hash[0] & (mpq_dedup_bucket_count(queue->initial_options.key_window) - 1)];
}

/* A snapshot of how far the queue has been consumed and flushed, taken before deduplication keys
 * are looked up. The snapshot often shows that a key's put succeeded, so that the frame need not be
 * read. The consumer invalidates the key of a failed put before it moves the window start past that
 * put. If a key is still valid and its item is below `window_start`, the put therefore
 * succeeded. */
struct bounds {
    uint64_t window_start, oldest, durable;
};

enum found { FOUND_NONE, FOUND_ITEM, FOUND_PENDING, FOUND_UNMAPPED };

static enum found classify_match(struct mpq_queue *queue, const struct bounds *bounds, uint64_t seq,
                                 uint64_t position, uint64_t lost_generation)
{
    const uint64_t generation = MPQ_POSITION_GEN(position), offset = MPQ_POSITION_OFF(position);
    if (position == MPQ_DEDUP_INVALID)
        return FOUND_NONE;
    if (position == MPQ_DEDUP_DURABLE || seq < bounds->window_start ||
        generation < bounds->oldest || generation == lost_generation)
        return FOUND_ITEM;
    const struct mpq_segment *segment = mpq_segment_mapped(queue, generation);
    if (segment == nullptr)
        return FOUND_UNMAPPED;
    if (offset < MPQ_SEGMENT_FIRST || offset + MPQ_FRAME_HEADER > segment->bytes)
        /* The position stored with the key is corrupt, so the frame cannot be checked. Assume that
         * the item exists. */
        return FOUND_ITEM;
    /* Memory ordering (publish): this acquire pairs with the release in mpq_claim_publish. */
    switch (mpq_state_decode(atomic_load(mpq_frame_state((void *)(segment->base + offset))))) {
    case MPQ_GAP: return FOUND_NONE;
    case MPQ_CLAIMED: return FOUND_PENDING;
    /* The item is published or corrupt. The key of a corrupt item stays valid until the item is
     * reported as lost (I6). */
    default: return FOUND_ITEM;
    }
}

static enum found look_up(struct mpq_queue *queue, const struct bounds *bounds,
                          struct mpq_dedup_batch *keyed, struct mpq_dedup_key *key,
                          uint64_t *position)
{
    const uint64_t count = mpq_load(queue->dedup->count),
                   window = queue->initial_options.key_window;
    uint64_t number = mpq_load(*bucket_of(queue, key->hash));
    while (number != 0 && number <= count && count - number < window) {
        struct mpq_dedup_slot *at = mpq_dedup_slot_at(queue, number);
        if (mpq_load(at->hash[0]) == key->hash[0] && mpq_load(at->hash[1]) == key->hash[1]) {
            *position = atomic_load(&at->position);
            if (*position == MPQ_DEDUP_RELEASED)
                break;
            key->seq = mpq_load(at->seq);
            const enum found found =
                classify_match(queue, bounds, key->seq, *position, keyed->lost_generation);
            keyed->wait_slot = at;
            if (found != FOUND_NONE)
                return found;
        }
        const uint64_t previous = mpq_load(at->previous);
        if (previous >= number)
            break;
        number = previous;
    }
    return FOUND_NONE;
}

/* Keys that an earlier call for this batch identified as duplicates are not looked up again. */
mpq_status mpq_dedup_lookup(struct mpq_queue *queue, struct mpq_claim *claim)
{
    MPQ_ASSERT_HEADER_LOCKED(queue);
    struct mpq_dedup_batch *keyed = claim->dedup;
    struct mpq_control *control = queue->control;
    /* Memory ordering (keys): the consumer invalidates a gap's key and then commits its record with
     * a release store. The acquire in mpq_consumer_record_read pairs with that store, so the lookup
     * sees the invalidation if the window start has passed the gap. */
    const struct bounds bounds = {
        .window_start = mpq_consumer_record_read(control).window_start,
        .oldest = atomic_load(&control->oldest_generation),
        .durable = mpq_visible_is_durable(queue) ? atomic_load(&control->durable_position) : 0};
    claim->need = MPQ_NEED_NOTHING;
    for (uint32_t i = 0; i < keyed->count; i++) {
        struct mpq_dedup_key *key = &keyed->keys[i];
        uint64_t position = MPQ_DEDUP_DURABLE;
        if (!key->has_key || key->first_index != i || key->duplicate)
            continue;
        const enum found found = look_up(queue, &bounds, keyed, key, &position);
        if (found == FOUND_NONE)
            continue;
        if (found != FOUND_ITEM) {
            /* Another put of this key may be unfinished, so this put must wait for it.
             *
             * If this loop has already found duplicates, they must first be removed from new_items,
             * so leave the loop and let the next call request the wait. The removal cannot be left
             * to the next call, because that call skips the keys that are flagged as duplicates. */
            if (claim->need == MPQ_NEED_SMALLER_BATCH)
                break;
            keyed->wait_position = position;
            claim->need = MPQ_NEED_DEDUP_WAIT;
            return MPQ_AGAIN;
        }
        key->duplicate = true;
        claim->need = MPQ_NEED_SMALLER_BATCH;
        if (position >= bounds.durable && key->seq >= bounds.window_start)
            keyed->newest = mpq_max64(keyed->newest, position);
    }
    if (claim->need == MPQ_NEED_NOTHING)
        return MPQ_OK;
    select_new_items(keyed);
    return MPQ_AGAIN;
}

uint64_t mpq_dedup_find(const struct mpq_queue *queue, const uint64_t hash[2], uint64_t max_seq,
                        uint64_t depth, uint64_t *position)
{
    for (uint64_t number = atomic_load(bucket_of(queue, hash)); number != 0;) {
        const struct mpq_dedup_slot *at = mpq_dedup_slot_at(queue, number);
        /* Memory ordering (slots): `count` is read after the slot, to detect that the slot was
         * overwritten. */
        *position = atomic_load(&at->position);
        const bool matches = atomic_load(&at->hash[0]) == hash[0] &&
                             atomic_load(&at->hash[1]) == hash[1] &&
                             atomic_load(&at->seq) <= max_seq;
        const uint64_t previous = atomic_load(&at->previous);
        if (atomic_load(&queue->dedup->count) - number >= depth)
            break;
        if (matches && *position != MPQ_DEDUP_INVALID)
            return number;
        number = previous < number ? previous : 0;
    }
    return 0;
}

static mpq_status find_in_window(struct mpq_queue *queue, const uint64_t hash[2])
{
    uint64_t position;
    MPQ_GUARD_OR_RETURN(guard, queue, nullptr);
    const uint64_t number =
        mpq_dedup_find(queue, hash, UINT64_MAX, queue->initial_options.key_window, &position);
    MPQ_GUARD_DISARM(&guard);
    return number != 0 && position != MPQ_DEDUP_RELEASED ? MPQ_OK : MPQ_EMPTY;
}

bool mpq_dedup_contains(struct mpq_queue *queue, const uint8_t *key, size_t length)
{
    static const struct mpq_call nonblocking = {0, nullptr, nullptr};
    struct mpq_error error;
    uint64_t hash[2];
    if (queue->initial_options.key_window == 0 || mpq_enter(queue, &nonblocking, &error) != MPQ_OK)
        return false;
    mpq_dedup_hash(queue, key, length, hash);
    const mpq_status status = find_in_window(queue, hash);
    mpq_exit(queue);
    return status == MPQ_OK;
}

/* ---- storing keys */

void mpq_dedup_append(struct mpq_queue *queue, const uint64_t hash[2], uint64_t seq,
                      uint64_t position)
{
    MPQ_ASSERT_HEADER_LOCKED_OR_EXCLUSIVE(queue);
    struct mpq_dedup_ring *keys = queue->dedup;
    const uint64_t number = mpq_load(keys->count) + 1;
    struct mpq_dedup_slot *at = mpq_dedup_slot_at(queue, number);
    _Atomic uint64_t *bucket = bucket_of(queue, hash);
    /* Memory ordering (slots): this fence orders the previous update of `count` before the stores
     * below. A reader that sees any of the new values can thus tell from `count` that the slot's
     * old key has expired. */
    atomic_thread_fence(memory_order_release);
    mpq_store(at->hash[0], hash[0]);
    mpq_store(at->hash[1], hash[1]);
    mpq_store(at->seq, seq);
    mpq_store(at->previous, mpq_load(*bucket));
    atomic_store(&at->position, position);
    atomic_store_explicit(&keys->count, number, memory_order_release);
    atomic_store_explicit(bucket, number, memory_order_release);
}

void mpq_count_duplicates(struct mpq_queue *queue, const struct mpq_dedup_batch *keyed)
{
    if (keyed->new_count != keyed->count)
        atomic_fetch_add_explicit(&queue->member->duplicate_items, keyed->count - keyed->new_count,
                                  memory_order_relaxed);
}

void mpq_dedup_add_claim(struct mpq_queue *queue, const struct mpq_claim *claim)
{
    MPQ_ASSERT_HEADER_LOCKED(queue);
    struct mpq_dedup_batch *keyed = claim->dedup;
    const uint64_t position = MPQ_POSITION(claim->segment->generation, claim->offset);
    uint64_t seq = claim->first_seq;
    for (uint32_t i = 0; i < keyed->count; i++) {
        struct mpq_dedup_key *key = &keyed->keys[i];
        if (key->duplicate || key->first_index != i)
            continue;
        key->seq = seq++;
        if (key->has_key)
            mpq_dedup_append(queue, key->hash, key->seq, position);
    }
    mpq_count_duplicates(queue, keyed);
}

/* Among the last key_window deduplication keys, returns the number of the first whose item has a
 * sequence number of at least `seq`. If there is none, returns the number after the newest key. */
static uint64_t first_key_from(struct mpq_queue *queue, uint64_t seq)
{
    const uint64_t window = queue->initial_options.key_window;
    uint64_t count = atomic_load(&queue->dedup->count), before, low;
    do {
        uint64_t high = count + 1;
        before = count;
        low = count > window ? count - window + 1 : 1;
        while (low < high) {
            const uint64_t middle = low + (high - low) / 2;
            /* Memory ordering (slots): these loads use acquire ordering, so that `count` is read
             * again only after them. That read detects slots that were overwritten during the
             * search. */
            if (atomic_load_explicit(&mpq_dedup_slot_at(queue, middle)->seq, memory_order_acquire) <
                seq)
                low = middle + 1;
            else
                high = middle;
        }
        count = atomic_load(&queue->dedup->count);
        /* Search again if producers added enough keys to overwrite the slots that were read. */
    } while (count - before >= MPQ_BATCH_MAX);
    return low;
}

/* This function needs no lock. If a producer reuses the key's slot concurrently, `position` changes
 * and the compare-and-swap fails harmlessly.
 *
 * A key that recovery flagged MPQ_DEDUP_DURABLE stays valid, because its item may still exist
 * although its frame is a gap. This happens if the item was copied to the tail, and a power cut
 * then turned the original frame into a gap while the copy survived. */
void mpq_dedup_invalidate(struct mpq_queue *queue, uint64_t seq)
{
    struct mpq_dedup_slot *at = mpq_dedup_slot_at(queue, first_key_from(queue, seq));
    uint64_t position = atomic_load(&at->position);
    if (mpq_load(at->seq) == seq && position != MPQ_DEDUP_DURABLE && position != MPQ_DEDUP_RELEASED)
        (void)atomic_compare_exchange_strong(&at->position, &position, MPQ_DEDUP_INVALID);
}

/* ---- releasing the keys of lost and purged items */

/* Releases key `number` if its item has a seq in [first, end), and increments dedup->lost so that
 * mpq_dedup_save_lost() saves the change. The counter is incremented even if the key is already
 * released. An earlier consumer may have released the key and died before it incremented the
 * counter, and the release might then never be saved. */
static void release_if_within(struct mpq_queue *queue, uint64_t number, uint64_t first,
                              uint64_t end)
{
    struct mpq_dedup_slot *at = mpq_dedup_slot_at(queue, number);
    uint64_t position = atomic_load(&at->position);
    const uint64_t seq = mpq_load(at->seq);
    if (seq >= first && seq < end && position != MPQ_DEDUP_INVALID &&
        atomic_compare_exchange_strong(&at->position, &position, MPQ_DEDUP_RELEASED))
        atomic_fetch_add(&queue->dedup->lost, 1);
}

void mpq_dedup_release_range(struct mpq_queue *queue, uint64_t first, uint64_t end)
{
    if (queue->dedup == nullptr || first >= end)
        return;
    const uint64_t from = first_key_from(queue, first), to = first_key_from(queue, end);
    for (uint64_t number = from; number < to; number++)
        release_if_within(queue, number, first, end);
}

struct mpq_lost_key mpq_dedup_identify(const struct mpq_queue *queue,
                                       const struct mpq_segment *segment, uint64_t offset,
                                       uint64_t end, uint64_t seq)
{
    struct mpq_lost_key lost = {.seq = seq, .original_seq = seq};
    struct mpq_frame_info info;
    if (queue->dedup == nullptr || segment == nullptr ||
        (end = mpq_min64(end, segment->bytes)) < offset + MPQ_FRAME_HEADER)
        return lost;
    /* If the header is corrupt, the extension may be intact, but its length is unknown. */
    const bool has_header = mpq_frame_read(queue, segment, offset, seq, &info) == MPQ_FRAME_VALID;
    const uint8_t *ext = segment->base + offset + MPQ_FRAME_HEADER;
    const size_t ext_length = has_header ? info.header.ext_length
                                         : mpq_min64(end - offset - MPQ_FRAME_HEADER, UINT16_MAX);
    size_t length;
    bool has_attempts = false;
    /* Search the extension for an original seq and an attempt count, either of which shows that the
     * item was moved to the tail. Try every aligned offset instead of following the list of
     * extension entries, because a corrupt entry would hide the later ones. */
    for (size_t at = 0; at + 8 <= ext_length && !has_attempts; at += 8) {
        if (lost.original_seq == seq)
            lost.original_seq =
                mpq_original_seq(queue, ext + at, mpq_min64(ext_length - at, 40), seq);
        has_attempts = mpq_extension_find(ext + at, 8, MPQ_EXT_ATTEMPTS, &length) && length == 4;
    }
    lost.moved = has_attempts || lost.original_seq != seq;
    lost.uncertain =
        has_attempts && has_header && !mpq_body_is_valid(queue, segment, offset, &info.header);
    const uint8_t *key = lost.moved ? mpq_extension_key(ext, ext_length, &length) : nullptr;
    if (key != nullptr)
        mpq_dedup_hash(queue, key, length, lost.hash);
    return lost;
}

void mpq_dedup_release_lost(struct mpq_queue *queue, struct mpq_lost_key lost)
{
    mpq_dedup_release_range(queue, lost.seq, lost.seq + 1);
    if (!lost.moved)
        return;
    /* Release two table entries: the one with the original seq (here), and the one with the frame's
     * key (below). They differ if `mpqueue import` has returned the item to this queue. If the
     * frame's body checksum failed, either value may be wrong. Releasing the wrong entry at worst
     * lets one other item be put twice. Missing the right entry is worse, because a new put of the
     * lost item would be discarded as a duplicate. */
    mpq_dedup_release_range(queue, lost.original_seq, lost.original_seq + 1);
    if (lost.uncertain)
        lost.original_seq = lost.seq;
    uint64_t position;
    const uint64_t number = mpq_dedup_find(queue, lost.hash, lost.original_seq,
                                           queue->initial_options.key_window, &position);
    /* A later item may have the same key, so release the table entry only if it has this item's
     * original seq.
     *
     * If the original seq is unknown, original_seq equals seq, and an entry with any earlier seq is
     * released. That happens if the original seq may be corrupt (see above), or if `mpqueue import`
     * added the item, whose ID then has a seq from another queue. */
    if (number != 0)
        release_if_within(queue, number, lost.original_seq == lost.seq ? 0 : lost.original_seq,
                          lost.seq);
}

/* ---- waiting for an unpublished claim with the same key */

/* Returns the incarnation of the producer whose unfinished put has the same deduplication key as
 * this put. Returns 0 if that put has ended or its item is unreadable. If the producer has died,
 * sets *dead and cancels its put. */
static uint64_t claimant_of(struct mpq_queue *queue, struct mpq_dedup_batch *keyed, bool *dead,
                            mpq_status *status, struct mpq_error *error)
{
    const uint64_t generation = MPQ_POSITION_GEN(keyed->wait_position);
    const uint64_t offset = MPQ_POSITION_OFF(keyed->wait_position);
    struct mpq_segment *segment = mpq_segment_acquire(queue, generation, error);
    if (segment == nullptr) {
        /* If the segment's file is missing or corrupt, the other put cannot be inspected. Record
         * the generation, so that the next lookup treats the key as a duplicate instead of waiting
         * again. The consumer will count the segment's items as lost. */
        keyed->lost_generation = generation;
        *status = error->status == MPQ_CORRUPT ? MPQ_OK : error->status;
        return 0;
    }
    struct mpq_frame_info info;
    uint64_t claimant = 0;
    if (mpq_frame_read(queue, segment, offset, 0, &info) != MPQ_FRAME_VALID ||
        info.code == MPQ_GAP) {
        /* The other put's frame is corrupt or a gap, so invalidate its key.
         * - A corrupt frame may belong to a put that never finished. If the key stayed valid, this
         *   put would be dropped as a duplicate of an item that does not exist.
         * - A gap's key is ignored anyway, but invalidating it saves the next lookup from reading
         *   the frame, whose segment may no longer be mapped. */
        uint64_t position = keyed->wait_position;
        (void)atomic_compare_exchange_strong(&keyed->wait_slot->position, &position,
                                             MPQ_DEDUP_INVALID);
    } else if (info.code == MPQ_CLAIMED) {
        claimant = MPQ_STATE_INC(info.header.state);
        *dead = mpq_member_is_dead(queue, claimant);
        /* Cancel the dead producer's put before putting the same key again. Otherwise recovery
         * could accept both puts, which would duplicate the item. */
        if (*dead)
            (void)mpq_claim_to_gap(queue, segment, offset, &info);
    }
    mpq_segment_release(segment);
    return claimant;
}

static mpq_status inspect_claim(struct mpq_queue *queue, struct mpq_dedup_batch *keyed,
                                uint64_t *claimant, bool *dead, struct mpq_error *error)
{
    mpq_status status = MPQ_OK;
    MPQ_GUARD_OR_RETURN(guard, queue, error);
    *claimant = claimant_of(queue, keyed, dead, &status, error);
    MPQ_GUARD_DISARM(&guard);
    return status;
}

mpq_status mpq_dedup_wait(struct mpq_queue *queue, struct mpq_dedup_batch *keyed,
                          const struct mpq_call *call, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    struct mpq_error local;
    uint64_t claimant = 0;
    bool dead = false;
    mpq_status status =
        inspect_claim(queue, keyed, &claimant, &dead, error != nullptr ? error : &local);
    if (status != MPQ_OK || claimant == 0 || dead)
        return status;
    const uint64_t now = queue->io->monotonic_ns(queue->io);
    if (keyed->wait_since_ns == 0)
        keyed->wait_since_ns = now;
    const uint64_t until = mpq_max64(call->deadline_ns, keyed->wait_since_ns + MPQ_GRACE_NS);
    const struct mpq_call extended = {until, call->check, call->arg};
    status = mpq_pause(queue, &extended, MPQ_MS, error);
    if (status != MPQ_TIMEOUT)
        return status;
    const int64_t pid = mpq_member_pid(queue, claimant);
    mpq_fail(
        error, MPQ_LOCK_TIMEOUT,
        "%s: timed out waiting for another put with the same key; nothing was changed. That put is "
        "in %s, which may be stopped, frozen or in a debugger; resume or kill it",
        queue->path, mpq_member_name(queue, claimant).text);
    if (error != nullptr)
        error->pid = pid;
    return MPQ_LOCK_TIMEOUT;
}
