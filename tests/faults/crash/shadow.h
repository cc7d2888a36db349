/* shadow.h - An I/O table that tracks which data is durable.
 *
 * The "live" files are real files, normally on tmpfs. The shadow keeps a copy of the synced bytes
 * of each inode and the synced entries of each directory. Only a sync makes anything durable, and a
 * directory whose own entry is not durable can vanish with its contents.
 *
 * A "crash state" is the durable data plus a random subset of the unsynced pages (or 512-byte
 * sectors) and directory entries. File locks are simulated, so that all handles can crash without
 * ending the test process. The clocks are simulated too, and sleeping only advances them.
 */
#ifndef SHADOW_H
#define SHADOW_H

#include <setjmp.h>
#include <stdint.h>

#include "base/io.h"

#define SHADOW_FILES 1024
#define SHADOW_NAMES 128 /* maximum number of entries in a directory */
#define SHADOW_DIRECTORIES 8
#define SHADOW_DROPPED_PAGES 32 /* Only the first pages of a file can be dropped. */
#define SHADOW_LOCKS 256
#define SHADOW_MAPS 256
#define SHADOW_FDS 256
#define SHADOW_WALL_NS 1700000000000000000ULL /* the wall clock minus clock_ns */

struct shadow_file {
    uint64_t inode;
    int keep; /* descriptor that keeps the file readable after it is unlinked */
    uint8_t *durable;
    uint64_t durable_bytes, capacity;
    uint8_t *live; /* contents at the time of the crash, read on first use */
    uint64_t live_bytes;
    unsigned errors; /* failed writes, each of which is reported through every existing mapping */
    /* Linux treats a page as clean after its write has failed, so a later sync skips the page
     * unless it was modified again. This has the hash of each such page, and 0 for the others. */
    uint64_t dropped[SHADOW_DROPPED_PAGES];
};

struct shadow_name {
    char name[80];
    uint64_t inode; /* 0 = none */
    bool directory;
};

struct shadow_directory { /* names of files and directories */
    uint64_t inode;
    uint32_t count;
    struct shadow_name names[SHADOW_NAMES];
};

struct shadow_lock {
    uint64_t owner; /* ID of the open file description that holds the lock */
    uint64_t from, to;
    uint64_t inode;
    short type;
};

enum shadow_call { CHANGE, FILE_SYNC, DIRECTORY_SYNC, MAPPING_SYNC, SLEEP };

struct shadow {
    struct mpq_io io; /* Must be first: callbacks cast the table to this struct. */
    uint64_t random;
    uint64_t calls; /* crash points passed so far */
    uint64_t undecided; /* unsynced pages or sectors, summed over all crash states */
    uint64_t crash_at; /* 0 = never crash, and do not track durability */
    jmp_buf crash;
    /* The simulated process that is making calls. Any except 0 can be killed. */
    unsigned process;
    uint64_t kill_at; /* the crash point from which its calls jump to `kill`; 0 = never */
    jmp_buf kill;
    void (*on_call)(enum shadow_call call); /* If set, runs at each crash point and sleep. */
    uint64_t clock_ns; /* drives the monotonic and wall clocks */
    char boot_id[40];
    struct shadow_file files[SHADOW_FILES];
    uint32_t file_count;
    struct shadow_directory directories[SHADOW_DIRECTORIES]; /* durable entries */
    uint32_t directory_count;
    struct shadow_lock locks[SHADOW_LOCKS];
    struct {
        void *address;
        uint64_t bytes, inode, description;
        unsigned errors_seen;
        unsigned process;
    } maps[SHADOW_MAPS];
    struct {
        int fd;
        uint64_t inode, description;
        int directory;
        unsigned process;
    } fds[SHADOW_FDS];
    uint64_t descriptions;
    char root[256];
    struct block *blocks; /* the core's outstanding allocations */
    int full; /* If set, no file can grow. */
    bool low; /* statfs reports that the disk has no free space */
    uint64_t max_file; /* If nonzero, allocating a larger file fails. */
    uint64_t limited_files; /* files that were allocated while max_file was set */
    uint64_t holes; /* ranges that were released from files that still have a name */
    unsigned fail_sync; /* If this is n > 0, the nth sync from now fails with EIO. */
    /* If set, random pages become durable without a sync. A crash state can then contain a version
     * of a page that is neither the last synced one nor the newest. */
    bool writeback;
};

uint64_t shadow_random(struct shadow *shadow);
/* Initializes the table for the live files in the directory `root`. */
void shadow_start(struct shadow *shadow, const char *root, uint64_t seed);
/* Marks all existing files as durable. Has no effect unless crash_at is set. */
void shadow_adopt(struct shadow *shadow);
/* Writes one crash state into `root`. Each unsynced directory entry or block of `unit` bytes (4096
 * or 512) survives with probability `percent`. Returns a hash of the names, sizes and contents. */
uint64_t shadow_crash(struct shadow *shadow, const char *root, unsigned percent, unsigned unit);
/* Releases the descriptors, mappings and locks of the current process. Its writes stay unsynced. */
void shadow_kill(struct shadow *shadow);
/* Records that mapped pages were made dirty without a change to their contents. */
void shadow_redirty(struct shadow *shadow, const void *mapping, uint64_t from, uint64_t to);
void shadow_end(struct shadow *shadow);

#endif
