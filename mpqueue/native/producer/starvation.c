/* starvation.c - Keep smaller puts from starving a larger one while the queue is full.
 *
 * Acks free space a little at a time. If small puts took that space at once, there would never be
 * enough for a large put. The control file therefore describes one waiting put, the "priority put".
 * Once the priority put has waited for one second, smaller puts that are also waiting leave the
 * free space to it.
 *
 * The core recognizes the priority put by its size, that is, its numbers of items and bytes. It
 * cannot track a single call, because an asynchronous put makes a separate call for each retry.
 *
 * I1. A put's first attempt never yields to the priority put. Only puts that are already waiting
 *     for space do.
 * I2. No put waits for the priority put if acks have stopped, or if only delayed and in-flight
 *     items remain. A put that may never fit thus does not block the others.
 * I3. The priority expires unless the put keeps retrying, so a dead producer needs no cleanup. */
#include "producer/starvation.h"

#include "shm/handle.h"
#include "shm/sigbus.h"
#include "shm/wait.h"

#define HEAD_START_NS (1000 * MPQ_MS) /* how long smaller puts may overtake the priority put */
#define EXPIRY_NS (5 * MPQ_WAIT_INTERVAL_NS)
/* If no item is resolved for this long, smaller puts stop waiting for the priority put. This is
 * less than the 5 seconds after which the Python layer reports a put as deadlocked. */
#define NO_PROGRESS_NS (4000 * MPQ_MS)

static bool is_active(const struct mpq_control *control, uint64_t now_ns)
{
    return mpq_load(control->priority_items) != 0 &&
           now_ns - mpq_load(control->priority_renewed_ns) < EXPIRY_NS;
}

static bool has_size(const struct mpq_control *control, uint64_t items, uint64_t bytes)
{
    return mpq_load(control->priority_items) == items && mpq_load(control->priority_bytes) == bytes;
}

void mpq_priority_request(struct mpq_queue *queue, uint64_t items, uint64_t bytes)
{
    MPQ_ASSERT_HEADER_LOCKED(queue);
    struct mpq_control *control = queue->control;
    const uint64_t now_ns = queue->io->monotonic_ns(queue->io);
    if (!is_active(control, now_ns)) {
        mpq_store(control->priority_since_ns, now_ns);
        mpq_store(control->priority_bytes, bytes);
        mpq_store(control->priority_items, items);
    }
    if (has_size(control, items, bytes))
        mpq_store(control->priority_renewed_ns, now_ns);
}

static bool space_is_expected(struct mpq_control *control, uint64_t depth, uint64_t resolved,
                              uint64_t now_ns)
{
    if (resolved != mpq_load(control->progress_items)) {
        mpq_store(control->progress_ns, now_ns);
        mpq_store(control->progress_items, resolved);
    }
    const uint64_t unavailable =
        mpq_load(control->reserved_items) + mpq_load(control->delayed_items);
    return (depth == 0 || depth > unavailable) &&
           now_ns - mpq_load(control->progress_ns) < NO_PROGRESS_NS;
}

bool mpq_priority_admits(struct mpq_queue *queue, uint64_t items, uint64_t bytes, uint64_t depth,
                         uint64_t resolved)
{
    MPQ_ASSERT_HEADER_LOCKED(queue);
    struct mpq_control *control = queue->control;
    const uint64_t now_ns = queue->io->monotonic_ns(queue->io);
    if (!is_active(control, now_ns) || has_size(control, items, bytes)) {
        mpq_store(control->priority_items, 0);
        mpq_store(control->priority_enforced, 0);
        return true;
    }
    const bool smaller =
        items < mpq_load(control->priority_items) || bytes < mpq_load(control->priority_bytes);
    if (!smaller || now_ns - mpq_load(control->priority_since_ns) < HEAD_START_NS)
        return true;
    mpq_store(control->priority_enforced, 1);
    return !space_is_expected(control, depth, resolved, now_ns);
}
