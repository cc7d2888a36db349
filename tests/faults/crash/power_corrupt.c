/* power_corrupt.c - Check that recovery distinguishes corruption from torn writes.
 *
 * A flipped bit in an item whose producer closed cleanly costs exactly that item and is reported.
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
    } frame = {0};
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

bool corrupt_flip(const struct run *run, int state, const char *image)
{
    const int fd = run->closed_item < 0 ? -1 : open_segment(run, image, (uint32_t)run->closed_item);
    if (fd < 0)
        return false;
    const off_t at =
        (off_t)MPQ_POSITION_OFF(run->oracle.position[run->closed_item]) + MPQ_FRAME_HEADER;
    uint8_t byte = 0;
    const ssize_t got = pread(fd, &byte, 1, at);
    byte ^= 1;
    if (got != 1 || pwrite(fd, &byte, 1, at) != 1)
        fail(run, state, "cannot flip a bit", (uint64_t)at, 0);
    close(fd);
    return true;
}

/* Looks at the directory, because the file may be from a recovery that a power cut interrupted. */
static bool has_quarantined_file(const char *path)
{
    char pattern[512];
    snprintf(pattern, sizeof pattern, "%.400s/corrupt/*", path);
    glob_t found = {0};
    const bool exists = glob(pattern, 0, NULL, &found) == 0;
    globfree(&found);
    return exists;
}

uint64_t corrupt_check_torn(const struct run *run, int state, struct mpq_queue *queue,
                            const uint8_t *seen)
{
    uint64_t discarded = 0;
    for (uint32_t id = 0; id < run->oracle.items; id++)
        discarded += run->intact[id] && !seen[id];
    const uint64_t torn = mpq_load(queue->control->torn_items);
    if (torn < discarded)
        fail(run, state, "discarded items are not counted as torn", discarded, torn);
    if (discarded != 0 && !has_quarantined_file(queue->path))
        fail(run, state, "discarded items are not quarantined", discarded, 0);
    return discarded;
}
