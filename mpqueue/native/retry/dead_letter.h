/* dead.h - leases, failures and dead letters: what ends a hand-out other than who has it. */
#ifndef MPQ_DEAD_H
#define MPQ_DEAD_H

#include "timer.h"

/* lease.c: consumer->mutex held */
/* Of a hand-out, while the queue has a lease_timeout. There are timers. */
void mpq_lease_begin(struct mpq_consumer *consumer, struct mpq_entry *entry);
/* Its time has run out: ready again. */
mpq_status mpq_lease_expire(struct mpq_consumer *consumer, struct mpq_entry *entry,
                            struct mpq_error *error);
static inline bool mpq_lease_over(const struct mpq_consumer *consumer,
                                  const struct mpq_entry *entry)
{
    return MPQ_UNLIKELY(entry->timer != 0) && mpq_timer_left(consumer, entry) == 0;
}

/* failure.c: consumer->mutex held */
#define MPQ_FAILURE_TEXT 1000u /* bytes; what is longer is cut */
struct mpq_failure {
    uint64_t first_ns, last_ns; /* wall clock */
    uint32_t first_length, last_length;
    char first[MPQ_FAILURE_TEXT], last[MPQ_FAILURE_TEXT]; /* UTF-8 */
};
struct mpq_failures;
/* At most `most` bytes of UTF-8, whole characters. */
uint32_t mpq_text_cut(const char *text, size_t length, uint32_t most);
/* Nothing without max_attempts, or without memory. */
void mpq_failure_note(struct mpq_consumer *consumer, uint64_t seq, const char *text, size_t length);
bool mpq_failure_find(const struct mpq_consumer *consumer, uint64_t seq,
                      struct mpq_failure *failure);
/* There are some. */
void mpq_failure_forget(struct mpq_consumer *consumer, uint64_t seq);
void mpq_failures_free(struct mpq_consumer *consumer);

/* letter.c: nothing held */
#define MPQ_REASON_PARKED "parked" /* set aside, not given up: it goes back with its attempts */
enum mpq_way {
    MPQ_WAY_DEAD, /* to dead/ */
    MPQ_WAY_BACK, /* ... and from there to its queue, as what it was */
    MPQ_WAY_BEHIND, /* ... or behind the other letters, as it is */
    MPQ_WAY_TAIL /* to the end of its own queue */
};
struct mpq_why {
    enum mpq_way way;
    const char *reason; /* MPQ_WAY_DEAD: UTF-8 */
    size_t length;
    const struct mpq_failure *failure; /* NULL = nothing new is known */
    uint64_t not_before; /* MPQ_WAY_TAIL: wall clock ns when it is due, 0 = at once */
    uint32_t bearable; /* it may have had so many hand-outs, 0 = any number */
};
struct mpq_letter {
    struct mpq_item_in in; /* refers to the bytes */
    uint32_t ext_room;
    uint8_t bytes[];
};
/* The caller frees it with io->free. */
mpq_status mpq_letter_make(struct mpq_queue *from, const struct mpq_item *item,
                           const struct mpq_why *why, struct mpq_letter **letter,
                           struct mpq_error *error);
/* MPQ_OK: it is durable there. */
mpq_status mpq_letter_send(struct mpq_queue *to, const struct mpq_letter *letter,
                           const struct mpq_call *call, uint64_t *seq, struct mpq_error *error);

/* dead.c */
#define MPQ_DEAD "dead" /* the directory inside that of the queue */
/* consumer->mutex held. An entry that was walked and is not out. False: out of memory. */
bool mpq_doom(struct mpq_consumer *consumer, uint64_t seq);
bool mpq_dead_late(const struct mpq_consumer *consumer);
/* Something is to be moved, and now is the time. */
static inline bool mpq_dead_due(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->dead != NULL) && mpq_dead_late(consumer);
}
/* Nothing held. True: something was moved. */
bool mpq_dead_run(struct mpq_consumer *consumer);
void mpq_dead_close(struct mpq_consumer *consumer);
void mpq_dead_free(struct mpq_consumer *consumer);

/* damage.c: a loss that no call tells of: the next reserve does. Nothing held; or, the other one,
 * consumer->mutex. */
void mpq_keep_loss(struct mpq_consumer *consumer, const struct mpq_error *error);
void mpq_tell_later(struct mpq_consumer *consumer, const struct mpq_error *error);

/* reserve.c: consumer->mutex held. The item of an entry, its frame looked at again; the caller gets
 * a reference to its segment, and attempts so far. MPQ_CORRUPT: damaged since, nothing booked. */
mpq_status mpq_entry_show(struct mpq_consumer *consumer, struct mpq_entry *entry,
                          struct mpq_item *item, struct mpq_error *error);
/* Books that. MPQ_CORRUPT. */
mpq_status mpq_entry_lost(struct mpq_consumer *consumer, struct mpq_entry *entry,
                          struct mpq_error *error);
/* Nothing held: the item of a hand-out. MPQ_STALE. */
mpq_status mpq_item_again(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                          struct mpq_item *item, struct mpq_error *error);

#endif
