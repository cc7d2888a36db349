/* layout.h - The layout of all data that mpqueue stores or shares (format version 2).
 *
 * Changing a structure or constant here changes the file format. Integers are little endian.
 *
 * A queue directory contains:
 *   meta       Identity and options: struct mpq_meta_slot at offsets 0 and 4096.
 *   control    Shared memory: struct mpq_control and its tables. Recovery can rebuild it.
 *   cursor     The durable copy of the acks: two slots of MPQ_CURSOR_SLOT_BYTES.
 *   segment-N  Headers, roll records and frames. N is the generation in 12 decimal digits.
 *   keys       Deduplication keys, saved to outlast their frames. Exists only with key_window.
 *   forward    The forwarder's state. Python defines the layout of this file and of its other
 *              state files (see base/names.c).
 *   corrupt/   Copies of corrupt data, kept for inspection.
 *   dead/      The dead-letter queue, which has this same layout.
 *
 * Terms:
 *   frame        One item in a segment: a header, an optional extension and the body.
 *   extent       The size of a frame, including its header and alignment.
 *   seq          An item's sequence number.
 *   generation   A segment's number. A reused file gets a new generation.
 *   tail         The position at which the next frame will be written.
 *   claim        Frames that a producer has allocated but not yet published.
 *   gap          A claimed frame that was abandoned because its producer died or failed.
 *   roll         The move of the tail into the next segment.
 *   resolved     Never to be delivered again: acked, skipped, lost or a gap.
 *   ack window   The bitmap that records which of the most recently read items are resolved.
 *   window start The first sequence number in the ack window. Items below it are resolved or held.
 *   held         Not resolved, although the window start has passed it.
 *   mark         A value of a frame's `state` field that records that the item is held or resolved.
 *   watermark    The position below which all frames are complete and flushed.
 *   member       An open handle of the queue in some process.
 *   incarnation  The number that identifies a member.
 *   epoch        A number that increases when recovery rebuilds the control file.
 *   poisoned     Rejecting puts because a flush failed.
 *
 * Checksums are XXH64, except in the control file's tail and consumer records, which use a weighted
 * sum. The seed of a frame's checksums combines the queue's hash seed, the generation and the file
 * offset, so a frame is valid only in the place for which it was written. */
#ifndef MPQ_LAYOUT_H
#define MPQ_LAYOUT_H

#include <stddef.h>
#include <stdint.h>

#define MPQ_FORMAT_VERSION 2u
#define MPQ_PAGE 4096u /* the format's block size, independent of the host's page size */

#define MPQ_META_MAGIC 0x3154454D2D51504DULL /* "MPQ-MET1" */
#define MPQ_CONTROL_MAGIC 0x314C54432D51504DULL /* "MPQ-CTL1" */
#define MPQ_CURSOR_MAGIC 0x315255432D51504DULL /* "MPQ-CUR1" */
#define MPQ_SEGMENT_MAGIC 0x314745532D51504DULL /* "MPQ-SEG1" */
#define MPQ_ROLL_MAGIC 0x314C4F522D51504DULL /* "MPQ-ROL1" */

/* ---- Offsets of byte-range locks, far beyond the end of the file ----------------------------- */

/* In meta: a handle locks random bytes from this offset on, to check that it keeps its locks. */
#define MPQ_BYTE_TESTS (1ULL << 60)
#define MPQ_BYTE_OPEN (1ULL << 61) /* in meta: the open lock, held to open, repair or destroy */
#define MPQ_BYTE_CONSUMER ((1ULL << 61) + 1) /* in meta: held by the consumer */
#define MPQ_BYTE_META ((1ULL << 61) + 2) /* in meta: held while a member writes the file */
/* In meta: each member locks the byte at this offset plus its incarnation. */
#define MPQ_BYTE_MEMBERS (1ULL << 62)
#define MPQ_BYTE_VIEWS (1ULL << 61) /* in a segment: read-locked while zero-copy views exist */

/* ---- frames ---------------------------------------------------------------------------------- */

/* Frame state codes. Any two differ in at least 4 bits, so a single-bit error can be corrected. */
#define MPQ_FREE 0x00u
#define MPQ_CLAIMED 0x0Fu
#define MPQ_READY 0x33u
#define MPQ_GAP 0x55u
#define MPQ_PAD 0x66u
/* The state codes of marks, which record whether an item is held or resolved. A frame with a mark
 * is published, like one in state MPQ_READY. The rest of the state word depends on the code:
 *   DELAYED  The producer's incarnation. The item is held, and its extension has the due time.
 *   HELD     4 check bits, 16 bits of attempts, and 36 bits for the due time of a retry.
 *   RESOLVED 4 check bits and a 52-bit mark number. The mark takes effect when
 *            `committed_mark_number` in the consumer record or the cursor reaches that number.
 *            Until then, the item is held. */
#define MPQ_MARK_DELAYED 0x3Cu
#define MPQ_MARK_HELD 0x5Au
#define MPQ_MARK_RESOLVED 0x69u
/* The due time field of a HELD mark also records whether the item's last attempt is attributed,
 * which means that no other item can have caused it to fail (see ack/attempts.c). The values are:
 * - 0: no due time, and not attributed.
 * - 1: no due time, and attributed.
 * - 2 or more: attributed, and due at that many units of 2^26 ns (67 ms) since 1970, rounded up. */
#define MPQ_MARK_DUE_SHIFT 26
/* The state of the first frame of a hole. A hole is a series of resolved frames whose disk blocks
 * were freed by trimming the segment. The rest of the state word holds 4 check bits and the size of
 * the hole divided by 32. Readers treat a hole as padding. */
#define MPQ_HOLE 0x96u

#define MPQ_STATE(inc, code) (((uint64_t)(inc) << 8) | (uint64_t)(code))
#define MPQ_STATE_CODE(state) ((unsigned)((state) & 0xFFu))
#define MPQ_STATE_INC(state) ((uint64_t)(state) >> 8)
#define MPQ_INCARNATION_MAX ((1ULL << 56) - 1)

#define MPQ_FRAME_ALIGN 32u
#define MPQ_FRAME_HEADER 48u

/* Frame flags. They are included in the header's checksum (header_hash). */
#define MPQ_FLAG_PAD 0x0001u /* padding: the frame has no item, and readers skip it */
#define MPQ_FLAG_BATCH 0x0002u /* part of an atomic batch of two or more consecutive frames */
#define MPQ_FLAG_BATCH_FIRST 0x0004u
#define MPQ_FLAG_BATCH_LAST 0x0008u
#define MPQ_FLAG_DELAYED 0x0010u /* the extension contains MPQ_EXT_NOT_BEFORE */

struct mpq_frame {
    uint64_t state; /* MPQ_STATE(producer's incarnation, state code), a mark or a hole */
    uint64_t seq; /* the item's sequence number; for padding, the next item's number */
    uint32_t length; /* body size in bytes; for padding, the extent minus 48 */
    uint16_t ext_length; /* size of the extension that precedes the body; a multiple of 8 */
    uint16_t flags;
    uint64_t enqueued_at; /* time of the put, in ns since 1970 */
    uint64_t header_hash; /* checksum of bytes 8..31 */
    uint64_t body_hash; /* checksum of the stored extension and body */
};
static_assert(sizeof(struct mpq_frame) == MPQ_FRAME_HEADER, "frame header is 48 bytes");
static_assert(offsetof(struct mpq_frame, header_hash) == 32, "hashed bytes are 8..31");

#define MPQ_FRAME_EXTENT(ext, length)                                                              \
    (((uint64_t)MPQ_FRAME_HEADER + (uint64_t)(ext) + (uint64_t)(length) + MPQ_FRAME_ALIGN - 1) &   \
     ~(uint64_t)(MPQ_FRAME_ALIGN - 1))

/* header seed = hash_seed + generation * GENERATION + offset * OFFSET         (all modulo 2^64)
 * body seed   = header seed + seq * SEQ
 * The multipliers are the first three primes of the XXH64 specification. */
#define MPQ_SEED_GENERATION 0x9E3779B185EBCA87ULL
#define MPQ_SEED_OFFSET 0xC2B2AE3D27D4EB4FULL
#define MPQ_SEED_SEQ 0x165667B19E3779F9ULL

/* An extension is a list of entries {u16 type, u16 length, value}, each padded with zeros to a
 * multiple of 8 bytes. Unknown types are preserved and ignored. Type 0 ends the list. */
#define MPQ_EXT_NOT_BEFORE 1u /* due time, as a u64 in ns since 1970 */
#define MPQ_EXT_ATTEMPTS 2u /* number of earlier delivery attempts, as a u32 */
#define MPQ_EXT_ORIGIN 3u /* the item's original ID: u8 uuid[16], u64 epoch, u64 seq */
#define MPQ_EXT_KEY 4u /* deduplication key, which is not empty and may be encrypted */
/* The maximum size of a deduplication key in bytes. Encrypting the key adds 16 bytes. */
#define MPQ_DEDUP_KEY_MAX 1024u
/* The size in bytes of the secret that protects deduplication keys in an encrypted queue. */
#define MPQ_DEDUP_MASK 32u
#define MPQ_EXT_HEADERS 5u /* repeated {u16 key_length, u16 value_length, key, value}, UTF-8 */
#define MPQ_EXT_CONTENT_TYPE 6u /* content type of the body, in UTF-8 */
#define MPQ_EXT_CODEC 7u /* u32 codec id, u32 encryption key id */
#define MPQ_EXT_REASON 8u /* why the item was dead-lettered, in UTF-8 */
/* Failure history of a retried item or dead letter: the times of the first and last failures
 * (u64 ns each), followed by the two reasons in UTF-8, separated by a NUL byte. */
#define MPQ_EXT_HISTORY 9u
#define MPQ_EXT_ENQUEUED 10u /* time of a dead letter's original put, as a u64 in ns since 1970 */
/* Present if `mpqueue import` generated the item's deduplication key from its ID. Dead-lettering an
 * item normally releases its key, so that the key can be put again, but a generated key is not
 * released. The value is a single byte, always 1. */
#define MPQ_EXT_IMPORT_KEY 11u
/* Present if the item has a deduplication key and was redriven (returned from the dead-letter
 * queue). Deduplication ignores this item's key, because a newer item may have been put with the
 * same key in the meantime. The value is a single byte, always 1. */
#define MPQ_EXT_REDRIVEN 12u

/* ---- segments -------------------------------------------------------------------------------- */

#define MPQ_SEGMENT_HEADER_A 0u
#define MPQ_SEGMENT_HEADER_B 4096u
/* When backup() copies a segment, it writes the backup's new UUID (own_uuid in meta) into the copy
 * as a tag. The tag is at this offset from the start of each of the segment's two headers. */
#define MPQ_SEGMENT_BACKUP_TAG 3584u
#define MPQ_SEGMENT_ROLL_A 8192u
#define MPQ_SEGMENT_ROLL_B 12288u
#define MPQ_SEGMENT_WATERMARK_A 8704u
#define MPQ_SEGMENT_WATERMARK_B 12800u
/* Offset of the successor flag, which shows that the tail has moved into the next segment. */
#define MPQ_SEGMENT_SUCCESSOR 13312u
#define MPQ_SEGMENT_FIRST 16384u /* offset of the first frame */

/* A position is a single integer that locates a frame: generation << 27 | offset / 32. Later frames
 * have higher positions. */
#define MPQ_POSITION_BITS 27
#define MPQ_POSITION(gen, off) (((uint64_t)(gen) << MPQ_POSITION_BITS) | ((uint64_t)(off) >> 5))
#define MPQ_POSITION_GEN(pos) ((uint64_t)(pos) >> MPQ_POSITION_BITS)
#define MPQ_POSITION_OFF(pos) (((uint64_t)(pos) & ((1ULL << MPQ_POSITION_BITS) - 1)) << 5)

/* The static header of a segment, which identifies the file. It is synced before the segment file
 * gets its final name, and is read-only afterward. */
struct mpq_segment_header {
    uint64_t magic;
    uint32_t version;
    uint32_t first_offset; /* offset of the first frame; always MPQ_SEGMENT_FIRST */
    uint8_t uuid[16];
    uint64_t generation;
    uint64_t bytes; /* file size */
    uint64_t reserved[9];
    uint64_t hash; /* checksum of the preceding bytes, seeded with the queue's hash seed */
};
static_assert(sizeof(struct mpq_segment_header) == 128, "segment header is 128 bytes");

/* The roll record describes the queue at the moment when the tail moved into this segment. The
 * producer that moves the tail writes the record under the header lock. */
struct mpq_roll {
    uint64_t magic;
    uint64_t generation;
    uint64_t base_seq; /* the next sequence number when the tail moved into this segment */
    uint64_t epoch; /* epoch in which this segment's frames were written */
    uint64_t previous_end; /* position just after the last frame that precedes this segment */
    /* The sequence number that followed the last frame before this segment. It equals base_seq
     * unless recovery skipped some numbers when it started a new epoch. */
    uint64_t previous_seq;
    uint64_t durable_position; /* the durable watermark when the tail moved into this segment */
    uint64_t entered_at; /* when the tail moved into this segment, in ns since 1970 */
    /* Set to 1 if this file is kept, for its held items or for reuse, while later segments may be
     * deleted. For example, segment 3 may remain after 4 and 5 were deleted. The flag in segment 3
     * tells recovery that 4 and 5 are not lost, even if the cursor file is missing. */
    uint64_t detached;
    /* Trimming frees the disk blocks of a segment's resolved frames. Afterward, only this many
     * bytes of the segment count toward max_segments. The value is 0 if the segment was never
     * trimmed. */
    uint64_t trimmed_bytes;
    uint64_t reserved[5];
    /* Checksum of the preceding bytes. The seed is hash_seed + generation * MPQ_SEED_GENERATION. */
    uint64_t hash;
};
static_assert(sizeof(struct mpq_roll) == 128, "roll record is 128 bytes");

/* A watermark record, which says how far the log has been flushed. It is written after a flush,
 * into the segment that contains `position`. A segment may have no such record. */
struct mpq_watermark {
    uint64_t position; /* the durable watermark */
    /* Lifetime count of flushed items. Counts from different epochs cannot be compared. */
    uint64_t items;
    uint64_t epoch;
    uint64_t hash; /* checksum of the preceding bytes, seeded with the queue's hash seed */
};
static_assert(sizeof(struct mpq_watermark) == 32, "watermark record is 32 bytes");

/* ---- meta ------------------------------------------------------------------------------------ */

/* The step by which generation_high_water in meta is raised. When a new segment's generation
 * reaches that bound, the segment's file is made durable first. The bound is then raised to that
 * generation plus MPQ_GENERATION_BLOCK. */
#define MPQ_GENERATION_BLOCK 1024u

#define MPQ_DURABILITY_NONE 0u
#define MPQ_DURABILITY_INTERVAL 1u
#define MPQ_DURABILITY_GROUP 2u
#define MPQ_DURABILITY_SYNC 3u

#define MPQ_BACKOFF_MAX 16u

struct mpq_options { /* a value of 0 disables an optional setting */
    uint64_t segment_size; /* bytes, >= 64 KiB, multiple of 4096, <= 1 GiB */
    uint64_t capacity; /* maximum number of unresolved items */
    uint64_t max_bytes; /* limit on the total extent of unresolved frames */
    uint64_t max_item; /* maximum body size in bytes, <= 2 GiB */
    uint64_t interval_ns;
    uint64_t ack_linger_ns;
    uint64_t retain_ns;
    uint64_t lease_timeout_ns;
    uint64_t dead_retain_ns;
    uint32_t max_segments; /* >= 4, <= MPQ_RING / 2 */
    uint32_t keep_segments;
    uint32_t interval_items;
    uint32_t window_items; /* size of the ack window, a multiple of 64 from 64 to 2^22 */
    uint32_t max_members; /* 1 .. 65536 */
    uint32_t durability; /* MPQ_DURABILITY_* */
    uint32_t max_attempts;
    uint32_t backoff_count;
    uint64_t backoff_ns[MPQ_BACKOFF_MAX];
    uint32_t file_mode; /* permissions of files; directories also get the matching x bits */
    uint32_t key_window; /* number of deduplication keys kept, 0 .. 2^22; fixed at creation */
    char codec[32]; /* name of the queue's codec, NUL-padded; empty for raw bytes */
    uint32_t backoff_jitter; /* maximum random reduction of a backoff delay, in millionths */
    uint32_t reserved0;
    uint64_t reserved[15];
};
static_assert(sizeof(struct mpq_options) == 400, "options are 400 bytes");

#define MPQ_MAX_ENCRYPTION_KEYS 16u

struct mpq_encryption_key { /* Identifies an encryption key. The key itself is never stored. */
    uint32_t id; /* user-assigned key id, which is also stored in each item */
    uint32_t reserved;
    uint64_t since; /* when the encryption key was added, in ns since 1970 */
    uint8_t check[16]; /* derived from the key and the queue's UUID to detect a wrong key */
};
static_assert(sizeof(struct mpq_encryption_key) == 32, "a key's entry is 32 bytes");

#define MPQ_MAX_PREVIOUS_UUIDS 32u

/* Identifies an ancestor of a backup: the queue from which the backup was copied or, if that queue
 * was itself a backup, one of its ancestors. */
struct mpq_previous_uuid {
    uint8_t uuid[16]; /* the UUID in the ids of items that were put into the ancestor */
    uint64_t epoch; /* the ancestor's last epoch that used this UUID */
};

/* The intent record. A rebuild saves its counts here before it discards items, so that the next
 * rebuild can finish the work if this one is killed. See recovery/interrupted_rebuild.c. */
struct mpq_rebuild_intent {
    uint64_t active; /* 1 while that rebuild is unfinished; otherwise all fields are 0 */
    uint64_t torn_items; /* the number of torn items that the rebuild discards */
    uint64_t torn_before; /* the lifetime count of torn items before the rebuild */
    /* The number of items that the queue has ever accepted, or 0 if unknown. It is the sum of
     * `resolved_before`, the intact unresolved items, and the items that the rebuild found lost. */
    uint64_t accepted;
    uint64_t position; /* a power cut cannot have torn the log before this position */
    uint64_t resolved_before; /* the lifetime count of resolved items before the rebuild */
};

/* One of the two copies of the metadata in the meta file. An update writes and syncs one slot, then
 * the other. */
struct mpq_meta_slot {
    uint64_t magic;
    uint32_t version;
    uint32_t slot_bytes; /* size of this meta slot; always 4096 */
    uint64_t number; /* counts writes to meta; readers use the valid slot with the higher value */
    uint8_t uuid[16]; /* identifies the queue's files; a backup keeps the original's value */
    uint64_t hash_seed;
    uint64_t created_at; /* when the queue was created, in ns since 1970 */
    uint64_t epoch;
    uint64_t seq_high_water; /* greater than every sequence number issued */
    uint64_t generation_high_water; /* greater than every generation used */
    uint64_t inode; /* inode of the meta file; if the actual one differs, the queue was copied */
    uint64_t device;
    uint32_t poison_errno; /* errno of the failed flush that poisoned the queue, or 0 */
    uint32_t poison_stage; /* the step of the flush that failed (MPQ_STAGE_*) */
    uint32_t sealed;
    uint32_t directory_inode; /* low 32 bits of the inode of the queue's directory; 0 if unknown */
    struct mpq_options options;
    /* The new UUID that a backup gets when it is first opened as a queue. Items that are put after
     * that have this UUID in their ids. */
    uint8_t own_uuid[16];
    uint32_t previous_uuid_count; /* 0 if the queue is not a backup; own_uuid is then unused */
    uint32_t reserved3;
    /* The UUIDs of the queues from which this backup descends, oldest first. When the array is
     * full, the oldest entry is dropped. Opening a backup for the first time increases `epoch`, so
     * a backup has never been opened if `epoch` still equals the epoch of the last entry. */
    struct mpq_previous_uuid previous_uuids[MPQ_MAX_PREVIOUS_UUIDS];
    struct mpq_rebuild_intent intent;
    uint8_t reserved[696];
    uint32_t encryption_key_count; /* 0 if no encryption key has been used */
    uint32_t reserved1;
    struct mpq_encryption_key encryption_keys[MPQ_MAX_ENCRYPTION_KEYS]; /* oldest first */
    /* In an encrypted queue, a secret protects the deduplication keys. This field stores that
     * secret, masked with a value derived from the newest encryption key. See codecs/keys.py. */
    uint8_t dedup_mask[MPQ_DEDUP_MASK];
    uint8_t reserved2[1488];
    uint64_t hash; /* checksum of the preceding bytes, with seed 0 */
};
static_assert(sizeof(struct mpq_meta_slot) == MPQ_PAGE, "a meta slot is a page");
static_assert(offsetof(struct mpq_meta_slot, encryption_key_count) == 2048,
              "encryption keys start at 2048");

/* Each static segment header is followed by a snapshot (a copy) of the meta slot up to reserved2,
 * and by its XXH64 with seed 0. Only repair reads the snapshot, to restore a lost meta file. */
#define MPQ_META_SNAPSHOT_OFFSET 512u /* from the start of the header */
#define MPQ_META_SNAPSHOT_BYTES 2600u
static_assert(offsetof(struct mpq_meta_slot, reserved2) == MPQ_META_SNAPSHOT_BYTES,
              "the snapshot covers every field in use");

#define MPQ_STAGE_SEGMENT 1u
#define MPQ_STAGE_CURSOR 2u
#define MPQ_STAGE_META 3u
#define MPQ_STAGE_DIRECTORY 4u
#define MPQ_STAGE_KEYS 5u

/* ---- cursor ---------------------------------------------------------------------------------- */

#define MPQ_CURSOR_HEADER 512u
/* In format 1, the ack bitmap is followed by up to this many attempt counts. */
#define MPQ_CURSOR_ATTEMPTS 224u

/* The distance in bytes between the two cursor slots. A write covers only a slot's header and the
 * used part of its ack bitmap. */
#define MPQ_CURSOR_SLOT_BYTES(window)                                                              \
    (((uint64_t)MPQ_CURSOR_HEADER + (uint64_t)(window) / 8 +                                       \
      MPQ_CURSOR_ATTEMPTS * sizeof(struct mpq_cursor_attempt) + MPQ_PAGE - 1) &                    \
     ~(uint64_t)(MPQ_PAGE - 1))

struct mpq_cursor_attempt {
    uint64_t seq;
    uint32_t attempts;
    uint32_t reserved;
};

struct mpq_totals { /* Lifetime counters. The cursor preserves them across system crashes. */
    uint64_t resolved_items; /* acked + gaps + lost + skipped */
    uint64_t resolved_bytes; /* total frame size of resolved items, where that size is known */
    uint64_t acked_items;
    uint64_t gap_items; /* claims whose producer died or failed */
    uint64_t lost_items; /* items lost to corruption */
    uint64_t lost_bytes;
    uint64_t skipped_items; /* items discarded by purge() */
    uint64_t torn_items; /* incomplete writes that recovery found above the durable watermark */
};
static_assert(sizeof(struct mpq_totals) == 64, "totals are 8 words");

struct mpq_cursor_slot {
    uint64_t magic;
    uint32_t version;
    uint32_t slot_bytes; /* size of the header and the ack bitmap, which `hash` covers */
    uint64_t number; /* incremented by every write to the cursor */
    uint8_t uuid[16];
    uint64_t window_start;
    /* Log position of the frame at the window start, or of the end of the log's data if there is no
     * such frame. */
    uint64_t window_position;
    uint64_t next_seq; /* the tail's next sequence number when this slot was written */
    uint64_t durable_position; /* durable watermark */
    uint64_t epoch;
    uint64_t written_at; /* when this slot was written, in ns since 1970 */
    struct mpq_totals totals;
    uint64_t delivered_items;
    uint64_t redelivered_items;
    uint64_t nacked_items;
    uint64_t loss_events;
    uint32_t attempts_count; /* number of attempt counts after the ack bitmap; format 1 only */
    /* The number of items that the ack bitmap covers. Bit 0 represents the window start rounded
     * down to a multiple of 32, and each further bit represents the next sequence number. No item
     * beyond the bitmap is resolved. */
    uint32_t window;
    /* Lifetime count of items put. Subtract totals.resolved_items to get the queue's depth. */
    uint64_t claimed_items;
    uint64_t claimed_bytes;
    uint64_t durable_items; /* claimed items that a completed flush covered */
    uint64_t recoveries; /* lifetime count of rebuilds of the control file */
    uint64_t lost_segments;
    uint64_t full_items; /* lifetime count of puts that found the queue or the disk full */
    uint64_t dropped_items;
    uint64_t expired_leases;
    uint64_t dead_items; /* items acked because they were moved to the dead-letter queue */
    uint64_t moved_items; /* items acked because they were copied to the tail */
    uint64_t held_items;
    /* The consumer resolves a held item in two steps. It writes a numbered mark into the item's
     * frame, and then saves the number here. An item whose mark has a higher number is still held
     * (see MPQ_MARK_RESOLVED). */
    uint64_t committed_mark_number;
    uint64_t reserved[27];
    uint64_t hash; /* checksum of the slot with this field zeroed, seeded with the hash seed */
};
static_assert(sizeof(struct mpq_cursor_slot) == MPQ_CURSOR_HEADER, "cursor header is 512 bytes");

/* ---- deduplication keys ---------------------------------------------------------------------- */

#define MPQ_BATCH_MAX 4096u /* maximum number of items in one claim */

/* The number of slots for deduplication keys, both in the control file and in the `keys` file. Keys
 * are numbered consecutively, and a key's slot is its number modulo this value. Only the newest
 * `window` keys are in use. The MPQ_BATCH_MAX extra slots let a put write the keys of a whole batch
 * without overwriting any key that is in use. */
#define MPQ_DEDUP_SLOTS(window) ((uint64_t)(window) + MPQ_BATCH_MAX)

/* The `keys` file is an array of MPQ_DEDUP_SLOTS key records, each with its own checksum. An unused
 * record is all zeros. */
struct mpq_dedup_record {
    uint64_t hash[2]; /* SipHash-2-4-128 of the key, keyed with hash seed and uuid */
    uint64_t seq; /* sequence number of the item that was put with this key */
    /* Checksum of the preceding bytes. The seed is hash_seed + slot * MPQ_SEED_OFFSET. */
    uint64_t check;
};
static_assert(sizeof(struct mpq_dedup_record) == 32, "a record never spans two sectors");
#define MPQ_DEDUP_SEQ_RELEASED (1ULL << 63) /* set in the `seq` of a released key */

/* A deduplication key in the control file. Keys are numbered from 1, in the order of their
 * items. */
struct mpq_dedup_slot {
    _Atomic uint64_t hash[2];
    _Atomic uint64_t seq;
    /* The position of the first frame of the put that added the key, or one of the MPQ_DEDUP_*
     * constants that follow this struct. */
    _Atomic uint64_t position;
    _Atomic uint64_t previous; /* serial number of the next older key in this hash bucket, or 0 */
};
#define MPQ_DEDUP_DURABLE 0u /* the key's item is known to be published and durable */
#define MPQ_DEDUP_INVALID UINT64_MAX /* the put left only a gap, so its key is ignored */
/* The item was dead-lettered, lost or purged, so a new put may use its key. */
#define MPQ_DEDUP_RELEASED (UINT64_MAX - 1)

/* The header of the deduplication table, followed by the hash buckets and the slots. The table is
 * the last part of the control file, and exists only if key_window is set. */
struct mpq_dedup_ring {
    _Atomic uint64_t count; /* serial number of the newest deduplication key */
    _Atomic uint64_t saved; /* serial number of the newest key saved in the `keys` file */
    _Atomic uint64_t corrupt; /* corrupt records that the last rebuild found in the `keys` file */
    _Atomic uint64_t lost; /* number of keys released because their items were lost or purged */
    /* The value that `lost` had when the released keys were last written to the `keys` file. If
     * `lost` is higher, some keys have been released since, and the file must be updated. */
    _Atomic uint64_t lost_saved;
    _Atomic uint64_t reserved[11];
};
static_assert(sizeof(struct mpq_dedup_ring) == 128, "the dedup header fills one cache line");

/* ---- control --------------------------------------------------------------------------------- */

#define MPQ_LINE 128
/* The size of the ring table, which tracks segment files. A segment's index in the table is its
 * generation modulo this value. */
#define MPQ_RING 16384u

/* States of an entry in the ring table. The entry's `state` field combines one of these with the
 * incarnation of the member that prepares the segment file. */
#define MPQ_RING_EMPTY 0x00u /* no usable file exists for this entry */
#define MPQ_RING_PREPARING 0x0Fu
#define MPQ_RING_PREPARED 0x33u /* the file exists durably, and is ready or in use */
#define MPQ_RING_KEPT 0x55u /* all items are durably resolved; the file is kept for reuse */

struct mpq_ring_entry {
    _Atomic uint64_t state; /* MPQ_STATE(incarnation of the preparing member, MPQ_RING_*) */
    _Atomic uint64_t generation;
    _Atomic uint64_t bytes; /* size of the segment file */
    _Atomic uint64_t freed_at; /* start of the segment's `retain` period in ns since 1970, or 0 */
};

struct mpq_tail { /* written under the header lock and read without it; see shm/control.c */
    _Atomic uint64_t position; /* log position at which the next frame will be claimed */
    _Atomic uint64_t next_seq;
    _Atomic uint64_t items; /* lifetime count of claimed items */
    _Atomic uint64_t bytes;
    _Atomic uint64_t check; /* checksum of the preceding words */
};

struct mpq_consumer_record { /* written by the consumer process under the consumer mutex */
    _Atomic uint64_t window_start;
    _Atomic uint64_t window_position;
    _Atomic uint64_t word_index; /* index of the ack window word that was updated last */
    /* The new value of the ack window word at word_index. A consumer first commits this record and
     * then updates the word. It may die between the two steps, so the next consumer writes this
     * value to the word again. */
    _Atomic uint64_t word_value;
    _Atomic uint64_t held_items;
    _Atomic uint64_t first_held; /* the lowest seq of a held item, or 0 */
    /* The consumer resolves a held item in two steps. It writes a numbered mark into the item's
     * frame, and then saves the number here. An item whose mark has a higher number is still held
     * (see MPQ_MARK_RESOLVED). */
    _Atomic uint64_t committed_mark_number;
    _Atomic uint64_t totals[8]; /* the fields of struct mpq_totals, in order */
    _Atomic uint64_t check; /* checksum of the preceding words */
};
static_assert(sizeof(struct mpq_consumer_record) == MPQ_LINE, "the record fills one cache line");

/* Records which of 32 consecutive items are resolved. The lower half of `value` has one bit per
 * item. The upper half is seq / 32, which identifies the items. `complement` is the bitwise
 * complement of `value`. If the upper half identifies other items, or `complement` is wrong, none
 * of the 32 items counts as resolved. */
struct mpq_window_word {
    _Atomic uint64_t value;
    _Atomic uint64_t complement;
};

/* The attempts table counts the attempts of items that have no mark, or whose resolved mark is not
 * committed yet. It has one word per item in the ack window, at index seq modulo window_items:
 * - Bits 0 to 15 are the number of attempts.
 * - Bits 16 to 62 are the low bits of the item's sequence number. If they do not match, the word
 *   was left by an earlier item, and the number of attempts is taken to be 0.
 * - Bit 63 is set if the last attempt is attributed, which means that no other item can have caused
 *   it to fail (see ack/attempts.c). */
#define MPQ_ATTEMPTS_ATTRIBUTED (1ULL << 63)
#define MPQ_ATTEMPTS_TAG(seq) (((seq) & ((1ULL << 47) - 1)) << 16)

/* The number of buckets in the histogram of flush durations. The upper bound of the first bucket is
 * 16 us, and it doubles with each further bucket. The last bucket is unbounded. */
#define MPQ_HISTOGRAM 20u

#define MPQ_ROLE_PRODUCER 1u
#define MPQ_ROLE_CONSUMER 2u

/* An entry in the member table: one member's process identity and counters. Only that member
 * updates the counters, except flushed_bytes, which the member that completes a flush updates. */
struct mpq_member {
    _Atomic uint64_t incarnation; /* 0 if the entry is free; stored last when a member joins */
    _Atomic uint64_t pid;
    _Atomic uint64_t start_time; /* process start time, from field 22 of /proc/pid/stat */
    _Atomic uint64_t pid_namespace; /* inode of /proc/self/ns/pid */
    char command[16];
    _Atomic uint32_t role;
    /* Set if the member has a weak lock, which is a file lock that depends on an open descriptor.
     * Other code in the process can release a weak lock by accidentally closing the descriptor. See
     * shm/file_lock.c. */
    _Atomic uint32_t weak;
    _Atomic uint64_t joined_at; /* when the member joined, in ns since 1970 */
    _Atomic uint64_t enqueued_items;
    _Atomic uint64_t enqueued_bytes;
    _Atomic uint64_t full; /* puts that found the queue or the disk full */
    _Atomic uint64_t waits; /* number of sleeps, other than for the header lock */
    _Atomic uint64_t lock_waits; /* number of sleeps for the header lock */
    _Atomic uint64_t lock_wait_max_ns;
    _Atomic uint64_t flushes;
    _Atomic uint64_t flush_ns;
    _Atomic uint64_t flush_histogram[MPQ_HISTOGRAM];
    _Atomic uint64_t dropped_items;
    _Atomic uint64_t flushed_bytes; /* part of enqueued_bytes that a completed flush covered */
    _Atomic uint64_t duplicate_items; /* items skipped because their deduplication key was known */
    _Atomic uint64_t reserved[9];
};
static_assert(sizeof(struct mpq_member) == 384, "a member entry fills three cache lines");

struct mpq_control {
    /* Identity. The fields up to identity_hash are read-only once the file has its final name. */
    uint64_t magic;
    uint32_t version;
    uint32_t ring_entries;
    uint8_t uuid[16];
    uint64_t meta_inode;
    uint64_t meta_device;
    char boot_id[40];
    uint64_t hash_seed;
    uint64_t segment_size;
    uint32_t window_items;
    uint32_t max_members;
    uint64_t members_offset;
    uint64_t ring_offset;
    uint64_t window_offset;
    uint64_t attempts_offset;
    uint64_t total_bytes;
    uint64_t epoch;
    uint64_t built_at; /* when the control file was created, in ns since 1970 */
    uint64_t identity_hash; /* checksum of the preceding bytes, with seed 0 */
    /* A fingerprint of the meta and control files (mpq_files_stamp()), saved after each write to
     * meta, or 0 if unknown. If an open computes another value, the files are restored copies. */
    _Atomic uint64_t files_stamp;
    uint64_t mount_id; /* the first known result of mpq_mount_id() for this file, or 0 */
    uint8_t pad0[64];

    /* `owner` is the header lock's owner word, which is 0 while the lock is free. Bit 0 is set if
     * there may be waiters, and the other bits are the holder's incarnation. `owner` and the tail
     * share one 128-byte block, so that a claim transfers few cache lines between cores. */
    alignas(MPQ_LINE) _Atomic uint64_t owner;
    _Atomic uint64_t tail_select;
    struct mpq_tail tail[2];
    /* Fields that rarely change. Producers check them when they claim frames. */
    alignas(MPQ_LINE) _Atomic uint32_t poison_errno;
    _Atomic uint32_t poison_stage;
    _Atomic uint32_t sealed;
    _Atomic uint32_t fault; /* set when an invariant is violated; all further claims fail */
    _Atomic uint64_t seq_high_water; /* copied from meta; puts use only numbers below it */
    _Atomic uint64_t config_number; /* incremented whenever the options change */
    /* The generation of the oldest segment in the ring. Only reclaiming a segment advances it. */
    _Atomic uint64_t oldest_generation;
    _Atomic uint64_t epoch_first_seq; /* the first sequence number of the queue's current epoch */
    /* The sequence number that follows the last item of the previous epoch. */
    _Atomic uint64_t epoch_previous_seq;
    /* Set once any member has no semaphore and must wait for the header lock on a futex. The flag
     * stays set after that member leaves. */
    _Atomic uint32_t futex_fallback;
    /* Set while the options or the sealed state are being changed. The change is written to meta
     * first, so the copy in this file may be out of date while the flag is set. */
    _Atomic uint32_t settings_pending;
    _Atomic uint64_t generation_high_water; /* copied from meta; may lag behind that value */
    _Atomic uint64_t semaphore_device; /* st_dev of the header lock's semaphore, 0 if unknown */
    _Atomic uint64_t semaphore_inode; /* st_ino of the header lock's semaphore */
    /* When producers have reached their limit on segments, the consumer can still add a spare
     * segment for the items that it moves to the tail. This is the generation of the newest spare
     * segment. */
    _Atomic uint64_t spare_generation;
    /* The space that the detached segments take, measured in segments. It counts toward
     * max_segments. A segment is detached if it stays on disk for its held items while later ones
     * are reclaimed. A trimmed segment contributes only its trimmed_bytes. The total is rounded up,
     * so it is 0 only if no segment is detached. */
    _Atomic uint64_t held_segments;
    /* The number of segments that the queue may use beyond max_segments, to make up for files that
     * are smaller than segment_size (see recovery/shorten_segment.c). For example, four half-size
     * files in the ring allow two extra segments. The value is rounded down. */
    _Atomic uint64_t extra_segments;
    /* The generation of a segment that the last rebuild found missing at the log's end, or 0. */
    _Atomic uint64_t missing_generation;
    /* Options that can change while the queue is open. During a change, a reader may see a mixture
     * of old and new values. */
    alignas(MPQ_LINE) _Atomic uint64_t capacity;
    _Atomic uint64_t max_bytes;
    _Atomic uint64_t max_item;
    _Atomic uint64_t interval_ns;
    _Atomic uint64_t ack_linger_ns;
    _Atomic uint64_t retain_ns;
    _Atomic uint64_t lease_timeout_ns;
    _Atomic uint64_t dead_retain_ns;
    _Atomic uint32_t max_segments;
    _Atomic uint32_t keep_segments;
    _Atomic uint32_t interval_items;
    _Atomic uint32_t durability;
    _Atomic uint32_t max_attempts;
    _Atomic uint32_t backoff_count;
    _Atomic uint64_t backoff_ns[MPQ_BACKOFF_MAX];
    _Atomic uint32_t backoff_jitter;
    /* The consumer's state and counters. A "gauge" is a current value, not a running total. */
    alignas(MPQ_LINE) _Atomic uint64_t consumer_select;
    _Atomic uint64_t consumer; /* incarnation of the latest consumer; 0 after a clean close */
    _Atomic uint64_t consumer_opens; /* number of times that the consumer role was acquired */
    _Atomic uint64_t expired_leases; /* written only by the consumer */
    _Atomic uint64_t dead_items; /* items moved to dead/; written only by the consumer */
    _Atomic uint64_t moved_items; /* items moved to the tail; written only by the consumer */
    /* Resolving a held item overwrites the attempt count in its frame. The count is first saved
     * here, encoded as in the attempts table. If the consumer dies before it commits the new mark,
     * the item is still held, and the next consumer restores the count from this field. */
    _Atomic uint64_t held_attempts;
    _Atomic uint64_t unfinished_items; /* gauge: items that get() acked, awaiting task_done() */
    /* After a consumer restart, an item that has failed repeatedly waits until the unread items
     * below this sequence number have been delivered (see ack/fairness.c). Later consumers reuse
     * a nonzero value, because choosing a new one at each restart could starve the item. */
    _Atomic uint64_t retry_turn_seq;
    _Atomic uint64_t exempt_items; /* gauge: unacked items that do not count toward `capacity` */
    alignas(MPQ_LINE) struct mpq_consumer_record consumer_record[2];
    alignas(MPQ_LINE) _Atomic uint64_t delivered_items; /* written only by the consumer */
    _Atomic uint64_t redelivered_items;
    _Atomic uint64_t nacked_items;
    _Atomic uint64_t loss_events;
    _Atomic uint64_t reserved_items; /* gauge: items in flight */
    _Atomic uint64_t read_position; /* gauge: position at which the consumer's scan continues */
    _Atomic uint64_t read_seq; /* gauge: next sequence number that the consumer will scan */
    /* Gauge: the log position of the first held item that is ready or in flight, or 0. */
    _Atomic uint64_t active_held_position;
    /* Gauge: the incarnation of the producer whose unpublished frame the consumer is waiting for,
     * or 0. */
    _Atomic uint64_t blocked_on_claim;
    _Atomic uint64_t cursor_writes;
    _Atomic uint64_t unreclaimed; /* gauge: number of segments whose reclamation an error blocks */
    _Atomic uint64_t corrupt_saved;
    _Atomic uint64_t corrupt_skipped;
    _Atomic uint64_t reserved_bytes; /* gauge: total extent of the items in flight */
    _Atomic uint64_t lost_segments; /* missing or unreadable segments with unresolved items */
    /* Gauge: the number of items that the consumer has read and that are delayed or being moved. */
    _Atomic uint64_t delayed_items;
    /* State shared by the members that flush. */
    /* Incarnation of the member that is flushing on behalf of all waiters, or 0. */
    alignas(MPQ_LINE) _Atomic uint64_t flush_owner;
    /* The incarnations of two members that recently waited for a flush. */
    _Atomic uint64_t flush_last_waiters[2];
    /* Nonzero if more than two members have recently waited for flushes. Puts then share one flush
     * instead of each running its own (see is_contended() in log/flush.c). */
    _Atomic uint64_t flush_contention;
    _Atomic uint64_t flush_started;
    _Atomic uint64_t flush_done;
    _Atomic uint64_t durable_position; /* the durable watermark */
    _Atomic uint64_t durable_items; /* claimed items that a completed flush covered */
    _Atomic uint64_t durable_bytes;
    _Atomic uint64_t flush_recent_ns; /* moving average of the flush duration */
    _Atomic uint64_t flushed_at_ns; /* monotonic time at which the latest flush ended */
    _Atomic uint64_t torn_items; /* lifetime count of torn items that recovery discarded */
    /* An estimate of the most items that the last crash can have lost. It is the number of torn
     * items that the last rebuild found. Under the policy `interval`, it is at least the option
     * interval_items. */
    _Atomic uint64_t recovered_at_most;
    _Atomic uint64_t recoveries;
    /* Each *_event field is a futex word. Waiters set the matching *_waiting flag before they sleep
     * on it. */
    alignas(MPQ_LINE) _Atomic uint32_t items_event;
    _Atomic uint32_t items_waiting;
    alignas(MPQ_LINE) _Atomic uint32_t space_event;
    _Atomic uint32_t space_waiting;
    /* For diagnosis only: the size in bytes of the last segment that a put could not allocate on
     * disk. A put that succeeds in allocating a segment resets this field to 0. */
    _Atomic uint64_t refused_bytes;
    /* The sequence number of the last item that could not be dead-lettered, or 0. The item may have
     * been resolved since. The field is only used for diagnosis. */
    _Atomic uint64_t refused_dead_seq;
    /* The monotonic time until which the consumer withholds ready items in order to retry one item
     * alone (see retry/isolation.c), or 0. The field is only used for diagnosis. */
    _Atomic uint64_t isolated_until_ns;
    /* The priority put, which is the waiting put that gets free space first (see
     * producer/starvation.c). These fields change only under the header lock. The *_ns fields are
     * monotonic times. */
    _Atomic uint64_t priority_items; /* the put's number of items; 0 if no put has priority */
    _Atomic uint64_t priority_bytes;
    _Atomic uint64_t priority_since_ns;
    _Atomic uint64_t priority_renewed_ns;
    /* Set if smaller puts may be waiting because they leave the free space to the priority put. */
    _Atomic uint64_t priority_enforced;
    _Atomic uint64_t progress_items; /* totals.resolved_items when a waiting put last checked it */
    _Atomic uint64_t progress_ns; /* monotonic time at which progress_items last changed */
    /* When a put finds the disk full, it stores here how many bytes it tried to allocate. To make
     * room, the consumer frees up to that many bytes of the acked segments that the `retain` option
     * would otherwise keep. It then resets this field to 0. */
    _Atomic uint64_t wanted_bytes;
    /* A thread that waits for flush number n sleeps on flush_event[n % 2]. */
    alignas(MPQ_LINE) _Atomic uint32_t flush_event[2];
    _Atomic uint32_t flush_waiting[2];
    alignas(MPQ_LINE) _Atomic uint32_t segment_event;
    _Atomic uint32_t segment_waiting;
    /* Segment files up to this generation may have received a large body through pwrite(). That
     * makes a file slow to flush (see producer/body.c), so these files are reused only under the
     * durability policy `none`. */
    _Atomic uint64_t large_body_generation;
    /* Fields that change only on rare events, such as a member joining. */
    alignas(MPQ_LINE) _Atomic uint64_t next_incarnation; /* the last incarnation assigned */
    _Atomic uint64_t takeovers;
    _Atomic uint64_t segments_made;
    _Atomic uint64_t segments_reused;
    _Atomic uint64_t segments_removed;
    _Atomic uint64_t members_dead; /* count of entries reused from closed or dead members */
    /* Every delayed item is stored before this position in the log. When a put or a retry delays an
     * item whose frame is further on, this field is advanced past that frame. */
    _Atomic uint64_t delayed_end;
    struct mpq_member retired; /* summed counters of former members whose entries were reused */
    struct mpq_member shared; /* counters shared by members that the member table cannot hold */
};
static_assert(offsetof(struct mpq_control, owner) == 256, "the identity fills two cache lines");
static_assert(offsetof(struct mpq_control, poison_errno) == 256 + MPQ_LINE,
              "the lock and the tail share one cache line");

#define MPQ_CONTROL_MEMBERS                                                                        \
    ((sizeof(struct mpq_control) + MPQ_PAGE - 1) & ~(uint64_t)(MPQ_PAGE - 1))

#endif
