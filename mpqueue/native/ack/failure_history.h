/* failure_history.h - Failure history of items, kept for their dead letters. */
#ifndef MPQ_ACK_FAILURE_HISTORY_H
#define MPQ_ACK_FAILURE_HISTORY_H

#include "include/mpq.h"

/* The maximum length of a failure's reason, in bytes. A longer reason is truncated. */
#define MPQ_FAILURE_TEXT_MAX 1000u

struct mpq_failure {
    uint64_t first_ns, last_ns; /* wall-clock times of the first and last failure */
    uint32_t first_length, last_length;
    /* The reasons given for the item's first and last failure, in UTF-8. */
    char first[MPQ_FAILURE_TEXT_MAX], last[MPQ_FAILURE_TEXT_MAX];
};

/* Returns the length of the longest prefix of whole characters that fits in `limit` bytes. */
uint32_t mpq_utf8_truncate(const char *text, size_t length, uint32_t limit);

/* Records a failure. Only the first and the latest failure of an item are kept. Does nothing if the
 * number of attempts is unlimited or memory is unavailable. */
void mpq_failure_add(struct mpq_consumer *consumer, uint64_t seq, const char *text, size_t length);
bool mpq_failure_find(const struct mpq_consumer *consumer, uint64_t seq,
                      struct mpq_failure *failure);

/* Deletes the failure history of item `seq`. consumer->failures must not be NULL. */
void mpq_failure_remove(struct mpq_consumer *consumer, uint64_t seq);
void mpq_failures_free(struct mpq_consumer *consumer);

#endif
