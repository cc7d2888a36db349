/* memory.h - An I/O table that keeps one queue directory in memory and makes no system calls.
 *
 * A "world" is one instance of this filesystem. Its only subdirectories are corrupt/, dead/ and
 * dead/corrupt/. Files are page-aligned heap blocks and a mapping is the block itself, so
 * AddressSanitizer detects reads beyond the last page. As on Linux, a file lock lasts until the
 * last descriptor or mapping of its open file description is gone. Sleeping only advances the
 * clock. No threads are started, so the cursor is written only when the test asks for it.
 */
#ifndef MEMORY_H
#define MEMORY_H

#include <stdint.h>

#include "base/io.h"

#define MEMORY_FILES 256
#define MEMORY_SLOTS 256 /* limit for each of descriptors, mappings and locks */
#define MEMORY_NAME 96
#define MEMORY_ROOT "/q"

enum memory_directory {
    MEMORY_TOP,
    MEMORY_QUARANTINE, /* corrupt/ */
    MEMORY_DEAD, /* dead/ */
    MEMORY_DEAD_QUARANTINE, /* dead/corrupt/ */
    MEMORY_DIRECTORIES
};

struct memory_file {
    char name[MEMORY_NAME]; /* relative to the root, such as "dead/meta" */
    bool used;
    uint64_t inode;
    uint8_t *data;
    uint64_t bytes, capacity;
    uint32_t holds; /* number of descriptors and mappings that refer to the file */
    uint32_t links;
    uint8_t *base; /* contents saved by memory_snapshot() */
    uint64_t base_bytes, base_inode;
    char base_name[MEMORY_NAME];
    bool dirty; /* the contents may differ from the snapshot in `base` */
};

struct memory {
    struct mpq_io io; /* Must be first: callbacks cast the table to this struct. */
    struct memory_file files[MEMORY_FILES];
    struct {
        struct memory_file *file; /* NULL if the descriptor refers to a directory */
        uint64_t description; /* ID of the open file description, or 0 if the slot is free */
        enum memory_directory directory; /* used if file is NULL */
    } fds[MEMORY_SLOTS];
    struct {
        void *address;
        struct memory_file *file;
        uint64_t description;
    } maps[MEMORY_SLOTS];
    struct {
        uint64_t owner; /* open file description that holds the lock, or 0 if the slot is free */
        uint64_t inode, from, to;
        short type;
    } locks[MEMORY_SLOTS];
    bool directories[MEMORY_DIRECTORIES]; /* whether each directory exists */
    bool base_directories[MEMORY_DIRECTORIES];
    uint64_t inodes, descriptions;
    uint64_t clock_ns; /* drives the monotonic and wall clocks */
    uint64_t random;
    char boot_id[40];
    uint64_t blocks; /* outstanding allocations */
    uint64_t syncs; /* msync, datasync, sync calls that succeeded */
};

void memory_start(struct memory *world, uint64_t seed);
/* Saves the current state. memory_restore() returns to it and requires all files to be closed. */
void memory_snapshot(struct memory *world);
void memory_restore(struct memory *world);
void memory_end(struct memory *world);
/* Returns the named file, or NULL. A caller that changes its data must set `dirty`. */
struct memory_file *memory_find(struct memory *world, const char *name);
/* Creates or replaces a file. */
struct memory_file *memory_put(struct memory *world, const char *name, const void *data,
                               uint64_t bytes);
void memory_drop(struct memory *world, const char *name);
void memory_resize(struct memory *world, struct memory_file *file, uint64_t bytes);
/* Returns the number of descriptors, mappings and allocations that have not been released. */
uint64_t memory_leaks(const struct memory *world);
uint64_t memory_random(struct memory *world);
/* Called before the program aborts on an invalid call, such as a double close. */
extern void (*memory_on_fatal)(const char *what);

#endif
