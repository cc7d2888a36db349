/* test_tree.c - Compare the tree with an array of ranks, and check that it stays balanced.
 *
 * usage: test_tree [SEED] */
#include "ack/tree.h"

#include "check.h"

#define ENTRIES 100u
#define MANY 20000u
#define ABSENT UINT64_MAX

static uint64_t seed;
static struct mpq_entry entries[MANY];

static struct mpq_entry *linear_search(const uint64_t *ranks, uint64_t rank)
{
    struct mpq_entry *found = nullptr;
    for (unsigned i = 0; i < ENTRIES; i++)
        if (ranks[i] >= rank && ranks[i] < (found != nullptr ? ranks[found->seq] : ABSENT))
            found = &entries[i];
    return found;
}

static void reset_entries(void)
{
    for (unsigned i = 0; i < MANY; i++)
        entries[i] = (struct mpq_entry){.seq = i};
}

static void a_search_agrees_with_a_linear_search(void)
{
    uint64_t ranks[ENTRIES], count = 0;
    struct mpq_tree tree = {};
    memset(ranks, 0xFF, sizeof ranks);
    reset_entries();
    for (unsigned round = 0; round < 10000; round++) {
        const bool growing = round / 1000 % 2 == 0;
        uint64_t index = random_below(&seed, ENTRIES);
        if (random_below(&seed, 8) < (growing ? 7u : 2u)) {
            CHECK(ranks[index] != ABSENT || mpq_tree_reserve(&mpq_io_system, &tree));
            count += ranks[index] == ABSENT;
            ranks[index] = random_below(&seed, ENTRIES);
            mpq_tree_set(&tree, &entries[index], ranks[index]);
        } else if (count != 0) {
            if (ranks[index] == ABSENT)
                index = mpq_tree_first(&tree)->seq;
            mpq_tree_remove(&tree, &entries[index]);
            ranks[index] = ABSENT;
            count--;
        }
        const uint64_t rank = random_below(&seed, ENTRIES);
        const struct mpq_entry *first = linear_search(ranks, 0);
        CHECK_EQ(tree.count, count);
        CHECK(mpq_tree_search(&tree, rank) == linear_search(ranks, rank));
        CHECK_EQ(mpq_tree_min(&tree), first != nullptr ? ranks[first->seq] : ABSENT);
        CHECK(first == nullptr || mpq_tree_first(&tree) == first);
    }
    mpq_tree_free(&mpq_io_system, &tree);
}

static unsigned depth(const struct mpq_tree *tree, uint32_t index)
{
    if (index == 0)
        return 0;
    const unsigned left = depth(tree, tree->nodes[index].left);
    const unsigned right = depth(tree, tree->nodes[index].right);
    return 1 + (left > right ? left : right);
}

static void ascending_ranks_keep_the_tree_balanced(void)
{
    struct mpq_tree tree = {};
    reset_entries();
    for (unsigned rank = 0; rank < 3 * MANY; rank++) {
        CHECK(mpq_tree_reserve(&mpq_io_system, &tree));
        mpq_tree_set(&tree, &entries[rank % MANY], rank);
        if (rank % 5000 == 0)
            CHECK(depth(&tree, tree.root) < 50);
    }
    mpq_tree_free(&mpq_io_system, &tree);
}

int main(int argc, char **argv)
{
    seed = test_seed(argc, argv);
    RUN(a_search_agrees_with_a_linear_search);
    RUN(ascending_ranks_keep_the_tree_balanced);
    return 0;
}
