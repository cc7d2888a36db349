/* tree.h - A search tree of entries, ordered by rank. An entry is in at most one tree or heap. */
#ifndef MPQ_ACK_TREE_H
#define MPQ_ACK_TREE_H

#include "base/io.h"
#include "ack/entry.h"

struct mpq_tree_node {
    uint64_t rank;
    struct mpq_entry *entry;
    uint32_t left, right;
};

/* Nodes are identified by their index in `nodes`. The index 0 means that there is no node. */
struct mpq_tree {
    struct mpq_tree_node *nodes;
    uint32_t count, capacity;
    uint32_t root;
    uint32_t first; /* the node with the lowest rank */
    uint32_t free_list; /* the nodes that can be reused, linked through `left` */
};

/* Makes room for one more entry. Returns false if out of memory. */
bool mpq_tree_reserve(mpq_io *io, struct mpq_tree *tree);

/* Adds the entry, or changes its rank if it is already in the tree. Adding requires a successful
 * mpq_tree_reserve(). */
void mpq_tree_set(struct mpq_tree *tree, struct mpq_entry *entry, uint64_t rank);
void mpq_tree_remove(struct mpq_tree *tree, struct mpq_entry *entry);
void mpq_tree_free(mpq_io *io, struct mpq_tree *tree);

/* Returns the first entry whose rank is at least `rank`, or NULL. */
struct mpq_entry *mpq_tree_search(const struct mpq_tree *tree, uint64_t rank);

/* Returns the lowest rank, or UINT64_MAX if the tree is empty. */
static inline uint64_t mpq_tree_min(const struct mpq_tree *tree)
{
    return tree->count != 0 ? tree->nodes[tree->first].rank : UINT64_MAX;
}

/* Returns the entry with the lowest rank. The tree must not be empty. */
static inline struct mpq_entry *mpq_tree_first(const struct mpq_tree *tree)
{
    return tree->nodes[tree->first].entry;
}

static inline uint64_t mpq_tree_rank(const struct mpq_tree *tree, const struct mpq_entry *entry)
{
    return tree->nodes[entry->node_index].rank;
}

#endif
