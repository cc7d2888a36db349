/* heap.c - A binary min-heap of entries that can remove any of its entries.
 *
 * Entries with equal ranks are ordered by seq.
 *
 * I1. nodes[entry->node_index].entry is the entry, for every entry in the heap.
 * I2. entry->node_index is 0 if the entry is in no tree or heap. */
#include "ack/heap.h"

#include "base/array.h"

static void place(struct mpq_heap *heap, uint32_t index, struct mpq_heap_node node)
{
    heap->nodes[index] = node;
    node.entry->node_index = index & MPQ_NODE_INDEX_MAX;
}

static bool precedes(struct mpq_heap_node a, struct mpq_heap_node b)
{
    return a.rank != b.rank ? a.rank < b.rank : a.entry->seq < b.entry->seq;
}

/* Inserts a node, starting at the vacant `index` and sifting up or down. */
static void sift(struct mpq_heap *heap, uint32_t index, struct mpq_heap_node node)
{
    const struct mpq_heap_node *nodes = heap->nodes;
    for (; index > 1 && precedes(node, nodes[index / 2]); index /= 2)
        place(heap, index, nodes[index / 2]);
    for (uint32_t child; index <= heap->count / 2; index = child) {
        child = 2 * index;
        if (child < heap->count && precedes(nodes[child + 1], nodes[child]))
            child++;
        if (!precedes(nodes[child], node))
            break;
        place(heap, index, nodes[child]);
    }
    place(heap, index, node);
}

bool mpq_heap_reserve(mpq_io *io, struct mpq_heap *heap)
{
    const uint32_t used = heap->nodes != nullptr ? heap->count + 1 : 0;
    struct mpq_heap_node *nodes =
        mpq_array_reserve(io, heap->nodes, sizeof *nodes, used, &heap->capacity);
    if (nodes != nullptr)
        heap->nodes = nodes;
    return nodes != nullptr;
}

void mpq_heap_set(struct mpq_heap *heap, struct mpq_entry *entry, uint64_t rank)
{
    const uint32_t index = entry->node_index != 0 ? entry->node_index : ++heap->count;
    sift(heap, index, (struct mpq_heap_node){rank, entry});
}

void mpq_heap_remove(struct mpq_heap *heap, struct mpq_entry *entry)
{
    const uint32_t index = entry->node_index;
    const struct mpq_heap_node last = heap->nodes[heap->count--];
    entry->node_index = 0;
    if (index <= heap->count)
        sift(heap, index, last);
}

void mpq_heap_free(mpq_io *io, struct mpq_heap *heap)
{
    io->free(io, heap->nodes);
    *heap = (struct mpq_heap){};
}
