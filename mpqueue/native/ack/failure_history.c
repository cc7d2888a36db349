/* failure_history.c - Record the first and last failure of each item, for inclusion in its dead
 * letter.
 *
 * The history is a bounded hash table in the consumer's memory, so it is lost if the consumer dies.
 * Failures are recorded only if attempts are limited, and are dropped when the item is resolved.
 *
 * I1. The table has at most NODES_MAX entries and is protected by consumer->mutex. */
#include "ack/failure_history.h"

#include <string.h>

#include "shm/handle.h"
#include "ack/attempts.h"
#include "ack/inflight.h"
#include "ack/timer.h"

#define BUCKETS 1024u
/* Once this many items have a failure history, a new history replaces one of the others. */
#define NODES_MAX 4096u

struct node {
    struct node *next;
    struct mpq_failure failure;
    uint64_t seq;
};

struct mpq_failures {
    uint32_t count;
    struct node *buckets[BUCKETS];
};

static struct node **find_link(const struct mpq_consumer *consumer, uint64_t seq)
{
    struct node **at = &consumer->failures->buckets[seq % BUCKETS];
    while (*at != nullptr && (*at)->seq != seq)
        at = &(*at)->next;
    return at;
}

uint32_t mpq_utf8_truncate(const char *text, size_t length, uint32_t limit)
{
    if (length <= limit)
        return (uint32_t)length;
    /* Move the cut back over UTF-8 continuation bytes, so that it does not split a character. */
    while (limit > 0 && ((uint8_t)text[limit] & 0xC0) == 0x80)
        limit--;
    return limit;
}

void mpq_failure_add(struct mpq_consumer *consumer, uint64_t seq, const char *text, size_t length)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    if (mpq_attempts_limit(consumer) == 0)
        return;
    if (consumer->failures == nullptr)
        consumer->failures = io->alloc(io, sizeof *consumer->failures);
    if (consumer->failures == nullptr)
        return;
    /* If the table is full, evict another item's history. The failure being recorded matters most,
     * because item `seq` may be about to become a dead letter. */
    if (consumer->failures->count == NODES_MAX && *find_link(consumer, seq) == nullptr) {
        uint64_t bucket = seq;
        while (consumer->failures->buckets[bucket % BUCKETS] == nullptr)
            bucket++;
        mpq_failure_remove(consumer, consumer->failures->buckets[bucket % BUCKETS]->seq);
    }
    struct node **at = find_link(consumer, seq), *node = *at;
    const uint32_t bytes = mpq_utf8_truncate(text, length, MPQ_FAILURE_TEXT_MAX);
    if (node == nullptr) {
        if ((node = io->alloc(io, sizeof *node)) == nullptr)
            return;
        *at = node;
        consumer->failures->count++;
        node->seq = seq;
        node->failure.first_ns = io->wall_ns(io);
        node->failure.first_length = bytes;
        memcpy(node->failure.first, text, bytes);
    }
    node->failure.last_ns = io->wall_ns(io);
    node->failure.last_length = bytes;
    memcpy(node->failure.last, text, bytes);
}

bool mpq_failure_find(const struct mpq_consumer *consumer, uint64_t seq,
                      struct mpq_failure *failure)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct node *node = consumer->failures == nullptr ? nullptr : *find_link(consumer, seq);
    if (node != nullptr)
        *failure = node->failure;
    return node != nullptr;
}

void mpq_failure_remove(struct mpq_consumer *consumer, uint64_t seq)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct node **at = find_link(consumer, seq), *node = *at;
    if (node == nullptr)
        return;
    *at = node->next;
    consumer->failures->count--;
    consumer->queue->io->free(consumer->queue->io, node);
}

void mpq_failures_free(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    for (uint32_t i = 0; consumer->failures != nullptr && i < BUCKETS; i++)
        for (struct node *node = consumer->failures->buckets[i], *next; node != nullptr;
             node = next) {
            next = node->next;
            io->free(io, node);
        }
    io->free(io, consumer->failures);
    consumer->failures = nullptr;
}

bool mpq_records_failures(struct mpq_consumer *consumer)
{
    return mpq_consumer_check(consumer, nullptr) == MPQ_OK && mpq_attempts_limit(consumer) != 0;
}

mpq_status mpq_record_failure(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                              const char *text, size_t length, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    if (mpq_token_is_valid(mpq_entry_of(consumer, seq), seq, token))
        mpq_failure_add(consumer, seq, text, length);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}
