/* check.h - A minimal test harness. A failed check prints its location and aborts. */
#ifndef MPQ_TEST_CHECK_H
#define MPQ_TEST_CHECK_H

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CHECK(condition)                                                                           \
    do {                                                                                           \
        if (!(condition)) {                                                                        \
            fprintf(stderr, "%s:%d: failed: %s\n", __FILE__, __LINE__, #condition);                \
            abort();                                                                               \
        }                                                                                          \
    } while (0)

#define CHECK_EQ(have, want)                                                                       \
    do {                                                                                           \
        uint64_t have_ = (uint64_t)(have), want_ = (uint64_t)(want);                               \
        if (have_ != want_) {                                                                      \
            fprintf(stderr, "%s:%d: %s is %" PRIu64 " (0x%" PRIx64 "), expected %" PRIu64 "\n",    \
                    __FILE__, __LINE__, #have, have_, have_, want_);                               \
            abort();                                                                               \
        }                                                                                          \
    } while (0)

/* Check the status of a core call, and print its error message on a mismatch. */
#define CHECK_STATUS(call, want, error)                                                            \
    do {                                                                                           \
        mpq_status status_ = (call);                                                               \
        if (status_ != (want)) {                                                                   \
            fprintf(stderr, "%s:%d: %s returned %s, expected %s: %s\n", __FILE__, __LINE__, #call, \
                    mpq_status_name(status_), mpq_status_name(want),                               \
                    status_ == MPQ_OK ? "" : (error).message);                                     \
            abort();                                                                               \
        }                                                                                          \
    } while (0)

/* Prints and returns the seed: the first argument, or else MPQ_SEED, or else 1. */
static inline uint64_t test_seed(int argc, char **argv)
{
    const char *text = argc > 1 ? argv[1] : getenv("MPQ_SEED");
    const uint64_t seed = text != nullptr ? strtoull(text, nullptr, 10) : 1;
    printf("seed %" PRIu64 "\n", seed);
    return seed;
}

/* Advances the generator's state and returns a number below `limit`. */
static inline uint64_t random_below(uint64_t *state, uint64_t limit)
{
    *state = *state * 6364136223846793005ULL + 1442695040888963407ULL;
    return (*state >> 33) % limit;
}

#define RUN(test)                                                                                  \
    do {                                                                                           \
        test();                                                                                    \
        printf("ok %s\n", #test);                                                                  \
    } while (0)

#endif
