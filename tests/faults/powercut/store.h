/* store.h - A disk in shared memory, with a journal of all writes and flushes.
 *
 * The device process writes the disk and the journal, and workload processes read the journal
 * position. The checker rewrites the disk while it is unmounted. The "base image" is the disk after
 * the first `base` entries. All memory is mapped before any fork.
 *
 * I1. `position` counts complete entries and advances before a request is answered. A position read
 *     after a call therefore includes all I/O that the call waited for, and one read before the
 *     call includes none of it.
 * I2. Writes that precede a flush are present in every image cut after that flush.
 * I3. `before` holds the old contents of every page that differs from the base image.
 */
#ifndef STORE_H
#define STORE_H

#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#define PAGE 4096u
#define ENTRIES_MAX (1u << 20)
#define NEVER UINT32_MAX

enum kind { WRITE = 1, FLUSH = 2 };

struct entry {
    uint64_t offset; /* byte offset on the disk */
    uint64_t data; /* offset into store->data */
    uint32_t bytes;
    uint32_t kind;
};

struct store {
    _Atomic uint32_t position; /* number of journal entries recorded so far */
    uint32_t base; /* entries that are part of the base image */
    uint64_t disk_bytes, data_bytes, data_used;
    /* The range of the filesystem's superblock. It is never torn, because the filesystem could not
     * recover from that, and the filesystem is not the subject of the test. */
    uint64_t atomic_from, atomic_to;
    uint8_t *disk, *data;
    uint8_t *before; /* old contents of changed pages, in the order of changed[] */
    uint32_t *changed; /* page numbers */
    uint8_t *is_changed; /* one flag per page */
    uint32_t changes;
    uint64_t base_hash; /* store_hash() of the base image */
    bool overflow; /* The journal filled up, so the recording is invalid. */
    struct entry entries[ENTRIES_MAX];
};

/* Selects the unflushed writes that survive: all, none, a prefix, random writes, random sectors, or
 * random writes with one of them torn. */
enum mode { ALL, NOTHING, PREFIX, WRITES, SECTORS, TORN, MODES };

#define SECTOR 512u /* bytes that a torn write keeps or loses together */

struct cut {
    uint32_t from; /* index of the first journal entry to apply */
    uint32_t at; /* entries from..at-1 arrived before the cut */
    enum mode mode;
    uint32_t percent; /* of writes (WRITES, TORN) or sectors (SECTORS) that persist */
    uint64_t seed;
};

struct cut_counters {
    uint32_t pending, kept, torn; /* unflushed writes: total, fully kept, partly kept */
};

struct store *store_new(uint64_t disk_bytes, uint64_t data_bytes); /* exits on failure */
/* The device process calls these for each write and flush. */
void store_write(struct store *store, uint64_t offset, const void *bytes, uint32_t count);
void store_flush(struct store *store);

/* Restores the base image. */
void store_revert(struct store *store);
/* Applies entries base..to-1 to the base image. */
void store_advance(struct store *store, uint32_t to);
/* Applies the writes that survive `cut` to the current disk. */
struct cut_counters store_cut(struct store *store, const struct cut *cut);
/* A hash of the contents of the disk. Equal images of one recording have equal hashes. */
uint64_t store_hash(const struct store *store);
/* Returns the index after the last flush in from..at-1, or `from` if there is no flush. */
uint32_t store_flushed(const struct store *store, uint32_t from, uint32_t at);
/* Truncates the journal at `position`. */
void store_forget(struct store *store, uint32_t position);

int store_save(const struct store *store, FILE *file); /* journal up to the position */
int store_load(struct store *store, FILE *file);

uint64_t mix(uint64_t *state); /* splitmix64 */

#endif
