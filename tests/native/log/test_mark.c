/* test_mark.c - Test that marks keep their values and tolerate every single-bit error.
 *
 * usage: test_mark [SEED] */
#include "log/frame.h"
#include "log/mark.h"

#include "check.h"

#define DUE_UNIT (1ULL << MPQ_MARK_DUE_SHIFT)

static uint64_t seed;

static uint64_t random_bits(unsigned bits)
{
    return (random_below(&seed, 1u << 31) << 31 | random_below(&seed, 1u << 31)) >> (62 - bits);
}

/* An error in the code is corrected. Any other error clears the values, and never alters them. */
static void check_errors(uint64_t state, uint64_t committed_mark_number, bool held)
{
    const struct mpq_mark intact = mpq_mark_decode(state), cleared = {.present = true};
    CHECK_EQ(mpq_mark_is_held(state, committed_mark_number), held);
    for (unsigned bit = 0; bit < 64; bit++) {
        const uint64_t corrupt = state ^ 1ULL << bit;
        const struct mpq_mark mark = mpq_mark_decode(corrupt), want = bit < 8 ? intact : cleared;
        CHECK(mark.present && mark.attributed == want.attributed && mark.attempts == want.attempts);
        CHECK(mark.due == want.due && mark.number == want.number);
        CHECK_EQ(mpq_mark_is_held(corrupt, committed_mark_number), held);
        CHECK_EQ(mpq_state_decode(corrupt), MPQ_READY);
    }
}

static void marks_keep_their_values_and_their_meaning(void)
{
    for (int round = 0; round < 1000; round++) {
        const uint16_t attempts = (uint16_t)random_bits(16);
        const uint64_t due = round % 3 == 0 ? 0 : DUE_UNIT + random_bits(61);
        const bool attributed = round % 2 == 0;
        const uint64_t state = mpq_mark_held(attempts, attributed, due);
        const struct mpq_mark mark = mpq_mark_decode(state);
        CHECK(mark.attempts == attempts && mark.attributed == attributed && mark.number == 0);
        CHECK(attributed && due != 0 ? mark.due - due < DUE_UNIT : mark.due == 0);
        CHECK_EQ(mpq_mark_held(attempts, attributed, mark.due), state);
        check_errors(state, random_bits(52), true);
        check_errors(MPQ_STATE(random_bits(56), MPQ_MARK_DELAYED), random_bits(52), true);
        const uint64_t number = 1 + random_bits(51);
        CHECK_EQ(mpq_mark_decode(mpq_mark_resolved(number)).number, number);
        check_errors(mpq_mark_resolved(number), number, false);
        CHECK(mpq_mark_is_held(mpq_mark_resolved(number), number - 1));
    }
}

static void a_distant_due_time_saturates(void)
{
    CHECK_EQ(mpq_mark_decode(mpq_mark_held(1, true, UINT64_MAX)).due, (1ULL << 62) - DUE_UNIT);
}

static void no_single_bit_error_creates_a_mark(void)
{
    static const uint8_t codes[] = {MPQ_FREE, MPQ_CLAIMED, MPQ_READY, MPQ_GAP, MPQ_PAD};
    for (unsigned i = 0; i < sizeof codes; i++)
        for (unsigned bit = 0; bit < 64; bit++) {
            const uint64_t state = MPQ_STATE(random_bits(56), codes[i]) ^ 1ULL << bit;
            CHECK(!mpq_mark_decode(state).present && !mpq_mark_is_held(state, 0));
        }
}

int main(int argc, char **argv)
{
    seed = test_seed(argc, argv);
    RUN(marks_keep_their_values_and_their_meaning);
    RUN(a_distant_due_time_saturates);
    RUN(no_single_bit_error_creates_a_mark);
    return 0;
}
