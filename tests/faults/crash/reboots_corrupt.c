/* reboots_corrupt.c - Corrupt and delete the files of a queue while no process has it open. */
#include <fcntl.h>
#include <glob.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "log/segment.h"

#include "reboots.h"

unsigned injected[FEATURES];
bool newest_destroyed;

struct file {
    char path[300];
    uint8_t *bytes;
    uint32_t length;
    uint32_t later_files; /* the matching files whose names sort after this one */
};

/* Flips one of the bits from byte `from` on. Favors the first bytes, which are used the most. */
static void flip(struct file *file, uint32_t from, uint32_t range)
{
    const uint32_t at = from + below(1 + below(range));
    TRACE("flip a bit in %s at %u\n", file->path, at);
    if (at < file->length)
        file->bytes[at] ^= (uint8_t)(1u << below(8));
}

static void flip_frame(struct file *file)
{
    flip(file, MPQ_SEGMENT_FIRST, 40000);
}

static void flip_header(struct file *file)
{
    flip(file, 512 * below(MPQ_SEGMENT_FIRST / 512), 256);
}

/* Leaves one current slot intact, because the queue would otherwise need a repair. */
static void flip_meta(struct file *file)
{
    if (memcmp(file->bytes, file->bytes + MPQ_PAGE, MPQ_PAGE) == 0)
        flip(file, MPQ_PAGE * below(2), 256);
}

static void destroy(struct file *file)
{
    const uint32_t at = below(1 + below(file->length)) & ~511u;
    switch (below(4)) {
    case 0:
        TRACE("delete %s\n", file->path);
        (void)unlink(file->path);
        break;
    case 1:
        TRACE("truncate %s to %u\n", file->path, at);
        if (truncate(file->path, at) != 0)
            fail(file->path, at, 0);
        break;
    case 2:
        TRACE("clear a page in %s at %u\n", file->path, at);
        memset(file->bytes + at, 0, mpq_min64(MPQ_PAGE, file->length - at));
        break;
    default: flip(file, 0, 2 * MPQ_PAGE);
    }
}

static void destroy_cursor(struct file *file)
{
    forget_acks();
    destroy(file);
}

static void destroy_segment(struct file *file)
{
    newest_destroyed |= file->later_files <= 1; /* The last file may be preallocated. */
    expose_items(file->bytes, file->length);
    destroy(file);
}

/* Sometimes applies `change` to one of the files that match the pattern. */
static void corrupt(enum feature kind, const char *root, const char *pattern,
                    void (*change)(struct file *))
{
    struct file file;
    glob_t found;
    snprintf(file.path, sizeof file.path, "%s/%s", root, pattern);
    if (!chance(kind, 3) || glob(file.path, GLOB_BRACE, nullptr, &found) != 0)
        return;
    const uint32_t index = below((uint32_t)found.gl_pathc);
    file.later_files = (uint32_t)found.gl_pathc - index - 1;
    snprintf(file.path, sizeof file.path, "%s", found.gl_pathv[index]);
    globfree(&found);
    const int fd = open(file.path, O_RDWR);
    file.length = (uint32_t)lseek(fd, 0, SEEK_END);
    file.bytes = mmap(nullptr, file.length, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (file.bytes == MAP_FAILED) /* The file is empty. */
        return;
    injected[kind]++;
    change(&file);
    munmap(file.bytes, file.length);
}

void corrupt_files(const char *root)
{
    corrupt(SEGMENT_LOSS, root, "segment-*", destroy_segment);
    corrupt(BIT_FLIPS, root, "segment-*", flip_frame);
    corrupt(HEADER_FLIPS, root, "{,dead/}segment-*", flip_header);
    corrupt(META_FLIPS, root, "{,dead/}meta", flip_meta);
    corrupt(CONTROL_LOSS, root, "{,dead/}control", destroy);
    corrupt(CURSOR_LOSS, root, "{,dead/}cursor", destroy_cursor);
    corrupt(KEYS_LOSS, root, "keys", destroy);
}

static bool delete_file(enum feature kind, const char *name)
{
    char path[300];
    snprintf(path, sizeof path, "%s/%s", world.root, name);
    if (!chance(kind, 3) || unlink(path) != 0)
        return false;
    TRACE("delete %s\n", path);
    injected[kind]++;
    return true;
}

void delete_files(void)
{
    if (delete_file(CONTROL_LOSS, "control"))
        settle_acks(UNCERTAIN);
    if (delete_file(CURSOR_LOSS, "cursor"))
        forget_acks();
    (void)delete_file(KEYS_LOSS, "keys");
}
