/* power_corrupt.c - Check that recovery distinguishes corruption from torn writes.
 *
 * A flipped bit in an item whose producer closed cleanly costs exactly that item and is reported.
 * If every write reached the disk, the same is true of every flushed item.
 * An intact item that recovery discards with its batch is counted as torn and quarantined.
 * Items that may be copied are left out, because they have more than one position. */
#include <fcntl.h>
#include <glob.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "log/segment.h"

#include "power.h"

/* Opens the segment of an unacked item in a crash state, or returns -1. */
static int open_segment(const struct run *run, const char *image, uint32_t id)
{
    char name[MPQ_NAME_MAX], path[320];
    const struct oracle *oracle = &run->oracle;
    if (run->has_dead_letters || oracle->moves[id] != 0 || oracle->due[id] != 0 ||
        oracle->ack[id] != NOTHING)
        return -1;
    mpq_segment_name(MPQ_POSITION_GEN(oracle->position[id]), name);
    snprintf(path, sizeof path, "%s/%s", image, name);
    return open(path, O_RDWR);
}

static bool is_intact(const struct run *run, const char *image, uint32_t id)
{
    struct {
        struct mpq_frame header;
        uint8_t data[4096]; /* items of batches are smaller */
    } frame = {};
    const int fd = open_segment(run, image, id);
    if (fd < 0)
        return false;
    const ssize_t got =
        pread(fd, &frame, sizeof frame, (off_t)MPQ_POSITION_OFF(run->oracle.position[id]));
    close(fd);
    const uint8_t *body = frame.data + (run->options.key_window != 0 ? 8 : 0);
    return got > 0 && MPQ_STATE_CODE(frame.header.state) == MPQ_READY &&
           frame.header.seq == run->oracle.seq[id] && memcmp(body, &id, sizeof id) == 0 &&
           body_matches(run->seed, id, body, frame.header.length);
}

void corrupt_note_intact(struct run *run, const char *image)
{
    const struct oracle *oracle = &run->oracle;
    for (uint32_t id = 0; id < oracle->items; id++)
        run->intact[id] = oracle->batch_count[id] > 1 && oracle->put[id] == ATTEMPTED &&
                          is_intact(run, image, id);
}

bool corrupt_flip(struct run *run, int state, const char *image, bool complete)
{
    for (uint32_t id = 0; complete && id < run->oracle.items; id++)
        if (run->oracle.put[id] == DURABLE)
            run->flip_item = (int)id;
    const int fd = run->flip_item < 0 ? -1 : open_segment(run, image, (uint32_t)run->flip_item);
    if (fd < 0)
        return false;
    const off_t at =
        (off_t)MPQ_POSITION_OFF(run->oracle.position[run->flip_item]) + MPQ_FRAME_HEADER;
    uint8_t byte = 0;
    const ssize_t got = pread(fd, &byte, 1, at);
    byte ^= 1;
    if (got != 1 || pwrite(fd, &byte, 1, at) != 1)
        fail(run, state, "cannot flip a bit", (uint64_t)at, 0);
    close(fd);
    /* The control file also records flushes, but recovery must not depend on it. */
    char control[320];
    snprintf(control, sizeof control, "%s/control", image);
    if (complete)
        (void)unlink(control);
    return true;
}

/* Searches the files in corrupt/ for the body of an item. A counter would not do, because the file
 * may be from a recovery that a power cut interrupted. */
static bool is_quarantined(const struct run *run, const char *path, uint32_t id)
{
    static uint8_t data[1 << 18]; /* larger than any segment */
    const uint32_t length = length_of(run->seed, id);
    char pattern[512];
    snprintf(pattern, sizeof pattern, "%.400s/corrupt/*", path);
    glob_t files = {};
    bool found = false;
    (void)glob(pattern, 0, nullptr, &files);
    for (size_t i = 0; i < files.gl_pathc && !found; i++) {
        const int fd = open(files.gl_pathv[i], O_RDONLY);
        const ssize_t size = read(fd, data, sizeof data);
        close(fd);
        for (ssize_t at = 0; at + (ssize_t)length <= size && !found; at++)
            found = memcmp(data + at, &id, sizeof id) == 0 &&
                    body_matches(run->seed, id, data + at, length);
    }
    globfree(&files);
    return found;
}

uint64_t corrupt_check_torn(const struct run *run, int state, struct mpq_queue *queue,
                            const uint8_t *seen)
{
    uint64_t discarded = 0;
    for (uint32_t id = 0; id < run->oracle.items; id++) {
        if (!run->intact[id] || seen[id])
            continue;
        discarded++;
        if (!is_quarantined(run, queue->path, id))
            fail(run, state, "a discarded item is not quarantined", id, run->oracle.seq[id]);
    }
    const uint64_t torn = mpq_load(queue->control->torn_items);
    if (torn < discarded)
        fail(run, state, "discarded items are not counted as torn", discarded, torn);
    return discarded;
}
