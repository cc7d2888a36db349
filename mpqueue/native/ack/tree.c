/* tree.c - A search tree of entries, ordered by rank and then by seq.
 *
 * The consumer keeps its ready items in this tree rather than in a heap, because drain() and
 * peek_many() look for the next item after a given rank. A heap needs linear time for that.
 *
 * The tree is a treap (Seidel and Aragon, "Randomized Search Trees", 1996). Each node has a
 * pseudorandom priority, which keeps the expected depth logarithmic.
 *
 * I1. nodes[entry->node_index].entry is the entry, for every entry in the tree.
 * I2. Every node has a higher priority than its children.
 * I3. If the free list is empty, the nodes in use have the indexes 1 to `count`. */
#include "ack/tree.h"

#include "base/array.h"

/* This is the finalizer of MurmurHash3, which gives each index a different priority. */
static uint32_t priority(uint32_t index)
{
    index = (index ^ index >> 16) * 0x85EBCA6Bu;
    index = (index ^ index >> 13) * 0xC2B2AE35u;
    return index ^ index >> 16;
}

static bool precedes(const struct mpq_tree *tree, uint32_t index, uint32_t other)
{
    const struct mpq_tree_node *a = &tree->nodes[index], *b = &tree->nodes[other];
    return a->rank != b->rank ? a->rank < b->rank : a->entry->seq < b->entry->seq;
}

/* Returns the link that points to node `index`, or at which that node must be inserted. */
static uint32_t *find_link(struct mpq_tree *tree, uint32_t index)
{
    uint32_t *link = &tree->root;
    while (*link != 0 && priority(*link) > priority(index))
        link = precedes(tree, index, *link) ? &tree->nodes[*link].left : &tree->nodes[*link].right;
    return link;
}

/* Splits the subtree at `at` into the left and right subtrees of node `index`. */
static void split(struct mpq_tree *tree, uint32_t at, uint32_t index)
{
    uint32_t *lower = &tree->nodes[index].left, *higher = &tree->nodes[index].right;
    while (at != 0) {
        if (precedes(tree, at, index)) {
            *lower = at;
            lower = &tree->nodes[at].right;
            at = *lower;
        } else {
            *higher = at;
            higher = &tree->nodes[at].left;
            at = *higher;
        }
    }
    *lower = *higher = 0;
}

/* Joins two subtrees at `link`. Every node of `lower` must precede every node of `higher`. */
static void join(struct mpq_tree *tree, uint32_t *link, uint32_t lower, uint32_t higher)
{
    while (lower != 0 && higher != 0) {
        if (priority(lower) > priority(higher)) {
            *link = lower;
            link = &tree->nodes[lower].right;
            lower = *link;
        } else {
            *link = higher;
            link = &tree->nodes[higher].left;
            higher = *link;
        }
    }
    *link = lower != 0 ? lower : higher;
}

static uint32_t search(const struct mpq_tree *tree, uint64_t rank)
{
    uint32_t found = 0;
    for (uint32_t at = tree->root; at != 0;) {
        if (tree->nodes[at].rank >= rank) {
            found = at;
            at = tree->nodes[at].left;
        } else {
            at = tree->nodes[at].right;
        }
    }
    return found;
}

bool mpq_tree_reserve(mpq_io *io, struct mpq_tree *tree)
{
    const uint32_t used = tree->nodes != nullptr ? tree->count + 1 : 0;
    struct mpq_tree_node *nodes =
        mpq_array_reserve(io, tree->nodes, sizeof *nodes, used, &tree->capacity);
    if (nodes != nullptr)
        tree->nodes = nodes;
    return nodes != nullptr;
}

void mpq_tree_set(struct mpq_tree *tree, struct mpq_entry *entry, uint64_t rank)
{
    if (entry->node_index != 0)
        mpq_tree_remove(tree, entry);
    uint32_t index = ++tree->count;
    if (tree->free_list != 0) {
        index = tree->free_list;
        tree->free_list = tree->nodes[index].left;
    }
    tree->nodes[index] = (struct mpq_tree_node){.rank = rank, .entry = entry};
    entry->node_index = index & MPQ_NODE_INDEX_MAX;
    uint32_t *link = find_link(tree, index);
    split(tree, *link, index);
    *link = index;
    if (tree->first == 0 || precedes(tree, index, tree->first))
        tree->first = index;
}

void mpq_tree_remove(struct mpq_tree *tree, struct mpq_entry *entry)
{
    const uint32_t index = entry->node_index;
    struct mpq_tree_node *node = &tree->nodes[index];
    join(tree, find_link(tree, index), node->left, node->right);
    node->left = tree->free_list;
    tree->free_list = index;
    tree->count--;
    entry->node_index = 0;
    if (index == tree->first)
        tree->first = search(tree, 0);
}

void mpq_tree_free(mpq_io *io, struct mpq_tree *tree)
{
    io->free(io, tree->nodes);
    *tree = (struct mpq_tree){};
}

struct mpq_entry *mpq_tree_search(const struct mpq_tree *tree, uint64_t rank)
{
    const uint32_t index = search(tree, rank);
    return index != 0 ? tree->nodes[index].entry : nullptr;
}
