/* test_heap.c - Compare the heap with an array of ranks under random operations.
 *
 * usage: test_heap [SEED] */
#include "ack/heap.h"

#include "check.h"

#define ENTRIES 100u
#define ABSENT UINT64_MAX

static uint64_t seed;

static void the_top_has_the_lowest_rank(void)
{
    static struct mpq_entry entries[ENTRIES];
    uint64_t ranks[ENTRIES];
    struct mpq_heap heap = {};
    memset(ranks, 0xFF, sizeof ranks);
    for (unsigned round = 0; round < 10000; round++) {
        const bool growing = round / 1000 % 2 == 0;
        uint64_t index = random_below(&seed, ENTRIES);
        if (random_below(&seed, 4) < (growing ? 3u : 1u)) {
            CHECK(ranks[index] != ABSENT || mpq_heap_reserve(&mpq_io_system, &heap));
            ranks[index] = random_below(&seed, 2 * ENTRIES);
            mpq_heap_set(&heap, &entries[index], ranks[index]);
        } else if (heap.count != 0) {
            if (ranks[index] == ABSENT)
                index = (uint64_t)(mpq_heap_top(&heap) - entries);
            mpq_heap_remove(&heap, &entries[index]);
            ranks[index] = ABSENT;
        }
        uint64_t lowest = ABSENT, count = 0;
        for (unsigned i = 0; i < ENTRIES; i++) {
            CHECK_EQ(entries[i].node_index != 0 ? mpq_heap_rank(&heap, &entries[i]) : ABSENT,
                     ranks[i]);
            lowest = ranks[i] < lowest ? ranks[i] : lowest;
            count += ranks[i] != ABSENT;
        }
        CHECK_EQ(heap.count, count);
        CHECK_EQ(mpq_heap_min(&heap), lowest);
        CHECK(count == 0 || ranks[mpq_heap_top(&heap) - entries] == lowest);
    }
    mpq_heap_free(&mpq_io_system, &heap);
}

int main(int argc, char **argv)
{
    seed = test_seed(argc, argv);
    RUN(the_top_has_the_lowest_rank);
    return 0;
}
