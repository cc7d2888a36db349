/* config.c - Copy the options that can change into the control file, where all members read them.
 *
 * I1. This code is async-signal-safe, because the SIGBUS handler calls it. */
#include "shm/config.h"

#include "base/atomic.h"

void mpq_config_store(struct mpq_control *control, const struct mpq_options *options)
{
    mpq_store(control->capacity, options->capacity);
    mpq_store(control->max_bytes, options->max_bytes);
    mpq_store(control->max_item, options->max_item);
    mpq_store(control->interval_ns, options->interval_ns);
    mpq_store(control->ack_linger_ns, options->ack_linger_ns);
    mpq_store(control->retain_ns, options->retain_ns);
    mpq_store(control->lease_timeout_ns, options->lease_timeout_ns);
    mpq_store(control->dead_retain_ns, options->dead_retain_ns);
    mpq_store(control->max_segments, options->max_segments);
    mpq_store(control->keep_segments, options->keep_segments);
    mpq_store(control->interval_items, options->interval_items);
    mpq_store(control->durability, options->durability);
    mpq_store(control->max_attempts, options->max_attempts);
    mpq_store(control->backoff_count, options->backoff_count);
    for (unsigned i = 0; i < MPQ_BACKOFF_MAX; i++)
        mpq_store(control->backoff_ns[i], options->backoff_ns[i]);
    mpq_store(control->backoff_jitter, options->backoff_jitter);
    mpq_counter_add(control->config_number, 1);
}
