/* atomic.h - Shorthands for atomic operations and spin loops. */
#ifndef MPQ_BASE_ATOMIC_H
#define MPQ_BASE_ATOMIC_H

#include <stdatomic.h>
#include <stdint.h>

static inline void mpq_cpu_relax(void) /* Call this in each iteration of a spin loop. */
{
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    __asm__ volatile("yield");
#endif
}

static inline void mpq_atomic_max(_Atomic uint64_t *word, uint64_t value)
{
    uint64_t seen = atomic_load_explicit(word, memory_order_relaxed);
    while (seen < value &&
           !atomic_compare_exchange_weak_explicit(word, &seen, value, memory_order_acq_rel,
                                                  memory_order_relaxed))
        ;
}

#define mpq_load(word) atomic_load_explicit(&(word), memory_order_relaxed)
#define mpq_store(word, value) atomic_store_explicit(&(word), (value), memory_order_relaxed)

/* Adds to a counter that has one writer at a time. The read-modify-write is not atomic. */
#define mpq_counter_add(word, by) mpq_store(word, mpq_load(word) + (by))

#endif
