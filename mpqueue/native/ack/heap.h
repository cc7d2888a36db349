/* heap.h - A min-heap of entries. An entry is in at most one tree or heap. */
#ifndef MPQ_ACK_HEAP_H
#define MPQ_ACK_HEAP_H

#include "base/io.h"
#include "ack/entry.h"

struct mpq_heap_node {
    uint64_t rank;
    struct mpq_entry *entry;
};

struct mpq_heap {
    struct mpq_heap_node *nodes; /* nodes[1] has the lowest rank; nodes[0] is unused. */
    uint32_t count, capacity;
};

/* Makes room for one more entry. Returns false if out of memory. */
bool mpq_heap_reserve(mpq_io *io, struct mpq_heap *heap);

/* Adds the entry, or changes its rank if it is already in the heap. Adding requires a successful
 * mpq_heap_reserve(). */
void mpq_heap_set(struct mpq_heap *heap, struct mpq_entry *entry, uint64_t rank);
void mpq_heap_remove(struct mpq_heap *heap, struct mpq_entry *entry);
void mpq_heap_free(mpq_io *io, struct mpq_heap *heap);

/* Returns the lowest rank, or UINT64_MAX if the heap is empty. */
static inline uint64_t mpq_heap_min(const struct mpq_heap *heap)
{
    return heap->count != 0 ? heap->nodes[1].rank : UINT64_MAX;
}

/* Returns the second lowest rank, or UINT64_MAX if the heap has fewer than two entries. */
static inline uint64_t mpq_heap_second(const struct mpq_heap *heap)
{
    const uint64_t left = heap->count >= 2 ? heap->nodes[2].rank : UINT64_MAX;
    return heap->count >= 3 && heap->nodes[3].rank < left ? heap->nodes[3].rank : left;
}

/* Returns the entry with the lowest rank. The heap must not be empty. */
static inline struct mpq_entry *mpq_heap_top(const struct mpq_heap *heap)
{
    return heap->nodes[1].entry;
}

static inline uint64_t mpq_heap_rank(const struct mpq_heap *heap, const struct mpq_entry *entry)
{
    return heap->nodes[entry->node_index].rank;
}

#endif
