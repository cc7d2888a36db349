/* Model of resolving items, persisting the cursor and reclaiming segments.
 *
 * The consumer record has two halves, and flipping the selector commits the inactive one. The ack
 * window is a circular bitmap. Each word has a tag that identifies the sequence numbers it covers.
 * The cursor file stores snapshots of the window and its start in two alternating slots. No item is
 * held in this model, so the window start waits for the oldest item. held.pml covers held items.
 *
 * Step                                    Implementation in mpqueue/native
 * Skip acked items and deliver others     consumer/ordered_scan.c
 * Compute the window word and start       ack/ack.c: mpq_resolve, ack/window.c
 * Write the inactive half and selector    shm/control.c: mpq_consumer_record_write
 * Store the word and its complement       ack/ack.c: write_record
 * Repeat that store in a new consumer     consumer/resume_unacked.c
 * Write and sync a cursor slot            ack/cursor.c
 * Reclaim below the start of both slots   ack/reclaim.c
 * Recover from the newest valid slot      recovery/rebuild_control.c: mpq_rebuild
 *
 * The queue starts with items 0..SEQS-1. The window has WORDS words of PER bits, so it wraps around
 * with the default SEQS. The cursor writer thread runs only between resolves, because it takes its
 * snapshot under the same mutex. POWER adds one power cut, which may tear any unsynced slot.
 *
 * Verified properties:
 * - An unresolved item is never treated as resolved, even after the window wraps around.
 * - A resolved item is not redelivered after a kill.
 * - A resolved item is not redelivered after a power cut if a later cursor write completed.
 * - The final count of resolved items is exact unless the power failed.
 * - Resolving an item never lowers the window start.
 * - Items that recovery may need are not reclaimed.
 * - There is no deadlock.
 *
 * Seeded bugs (the last four require POWER):
 * BREAK_UNTAGGED        The tags of the window words are ignored.
 * BREAK_PASS_UNMARKED   The window start passes items in flight without holding them.
 * BREAK_WORD_FIRST      The window word is stored before the selector flips.
 * BREAK_NO_REPEAT       A new consumer does not repeat the last store to the window.
 * BREAK_WINDOW_BY_SEQ   The end of the window is not rounded down to a word.
 * BREAK_ONE_SLOT        Every cursor write uses the same slot.
 * BREAK_SLOT_RESTART    A new consumer always writes slot 0 first.
 * BREAK_RECLAIM_NEWEST  Items are reclaimed up to the window start of an unsynced slot.
 * BREAK_NO_OPEN_SYNC    A new consumer overwrites one slot while the other is still unsynced. */
#define VICTIMS 1
#define WORDS 2
#define PER 2
#ifndef SEQS
#define SEQS 6
#endif
#include "killer.pml"

#define BIT(q) (1 << (q))
#define AT(q) (((q) / PER) % WORDS)
#define TAG(q) ((q) / PER)
#ifdef BREAK_UNTAGGED
#define SAME(v, q) true
#else
#define SAME(v, q) ((v) >> 2 == TAG(q))
#endif
#define ACKED(q) (word[AT(q)] == complement[AT(q)] && SAME(word[AT(q)], q) && \
                  (word[AT(q)] & (1 << ((q) % PER))))
#ifdef BREAK_WINDOW_BY_SEQ
#define INSIDE(q) ((q) < starts[selector & 1] + WORDS * PER)
#else
#define INSIDE(q) ((q) / PER < starts[selector & 1] / PER + WORDS)
#endif

/* the control file */
byte selector = 0, starts[2], counts[2], places[2], values[2];
byte word[WORDS], complement[WORDS]; /* The complement is modeled as a plain copy. */
/* the cursor file */
byte slot_start[2], slot_word0[2], slot_word1[2], slot_number[2];
bool slot_intact[2] = true, slot_synced[2] = true;
byte reclaimed = 0;
bool power_failed = false, ended = false;
/* Bookkeeping for the assertions, with one bit per sequence number. */
byte resolved = 0, covered = 0, writing = 0;

inline resolve(q) {
  atomic {
    value = word[AT(q)];
    if
    :: value == complement[AT(q)] && SAME(value, q) -> value = value | (1 << (q % PER))
    :: else -> value = TAG(q) << 2 | (1 << (q % PER))
    fi;
    in_flight = in_flight & ~BIT(q);
    half = 1 - (selector & 1);
    starts[half] = 0;
#ifndef BREAK_PASS_UNMARKED
    do
    :: starts[half] < at && !(in_flight & BIT(starts[half])) -> starts[half] = starts[half] + 1
    :: else -> break
    od;
#else
    starts[half] = at;
#endif
    places[half] = AT(q); values[half] = value;
    counts[half] = counts[1 - half] + 1
  };
#ifdef BREAK_WORD_FIRST
  word[AT(q)] = value;
  complement[AT(q)] = value;
#endif
  atomic {
    assert(starts[half] >= starts[1 - half]);
    selector = 1 - selector; resolved = resolved | BIT(q)
  };
#ifndef BREAK_WORD_FIRST
  word[AT(q)] = value;
  complement[AT(q)] = value;
#endif
  atomic { value = 0; half = 0 }
}

active proctype Consumer() KILLABLE {
  byte at, in_flight, value, half, i, stage, into, next, kept[2];
  do
  :: ended -> break
  :: else ->
     {
#ifndef BREAK_NO_REPEAT
       word[places[selector & 1]] = values[selector & 1];
       complement[places[selector & 1]] = values[selector & 1];
#endif
       atomic {
         at = starts[selector & 1];
#ifndef BREAK_NO_OPEN_SYNC
         slot_synced[0] = true; slot_synced[1] = true;
#endif
         kept[0] = slot_start[0]; kept[1] = slot_start[1];
#ifdef BREAK_SLOT_RESTART
         next = 0
#else
         next = (slot_intact[1] && (!slot_intact[0] || slot_number[1] > slot_number[0]) -> 0 : 1)
#endif
       };
       do
       :: atomic { at < SEQS && INSIDE(at) && ACKED(at) -> assert(resolved & BIT(at)); at++ }
       :: atomic { at < SEQS && INSIDE(at) && !ACKED(at) ->
            assert(!(resolved & BIT(at))); in_flight = in_flight | BIT(at); at++ }
       :: atomic { in_flight != 0 ->
            i = 0;
            do
            :: in_flight & BIT(i) -> break
            :: (in_flight >> (i + 1)) != 0 -> i++
            od
          };
          resolve(i);
          i = 0
       :: atomic { in_flight == 0 && starts[selector & 1] < at -> /* Advance past acked items. */
            half = 1 - (selector & 1);
            starts[half] = at; counts[half] = counts[1 - half];
            places[half] = places[1 - half]; values[half] = values[1 - half] };
          atomic { selector = 1 - selector; half = 0 }
#ifdef POWER
       :: atomic { stage == 0 && !power_failed && (resolved & ~covered) != 0 -> /* the snapshot */
            writing = resolved;
#ifdef BREAK_ONE_SLOT
            next = 0;
#endif
            slot_intact[next] = false; slot_synced[next] = false; stage = 1;
            slot_start[next] = starts[selector & 1];
            slot_number[next] = slot_number[1 - next] + 1;
            slot_word0[next] = (word[0] == complement[0] -> word[0] : 0);
            slot_word1[next] = (word[1] == complement[1] -> word[1] : 0)
#ifdef BREAK_RECLAIM_NEWEST
            ; reclaimed = slot_start[next]
#endif
          }
       :: atomic { stage == 1 -> slot_intact[next] = true; stage = 2 }
       :: atomic { stage == 2 -> /* datasync */
            slot_synced[0] = true; slot_synced[1] = true; covered = covered | writing;
            kept[next] = slot_start[next]; next = 1 - next; stage = 0; writing = 0;
            reclaimed = (kept[0] < kept[1] -> kept[0] : kept[1]) }
#endif
       :: at == SEQS && in_flight == 0 && starts[selector & 1] == SEQS && stage == 0 -> break
       od;
       atomic { assert(power_failed || counts[selector & 1] == SEQS); ended = true }
     } unless { KILLED };
     if
     :: ended -> break
     :: else ->
        atomic { FINISH_KILL; at = 0; in_flight = 0; value = 0; half = 0; i = 0; stage = 0;
          into = 0;
          next = 0; kept[0] = 0; kept[1] = 0; writing = 0 }
     fi
  od;
  atomic {
    assert(resolved == (1 << SEQS) - 1);
    EXIT
  }
}

#ifdef POWER
/* A power cut kills the consumer. The next consumer starts from the cursor file. */
active proctype Power() provided (kill_target == NO_TARGET) {
  byte i;
  if
  :: atomic { !ended -> power_failed = true;
       do
       :: i < 2 ->
          if
          :: !slot_synced[i] -> slot_intact[i] = false
          :: true
          fi;
          slot_synced[i] = true; i++
       :: else -> break
       od;
       i = (slot_intact[1] && (!slot_intact[0] || slot_number[1] > slot_number[0]) -> 1 : 0);
       assert(slot_intact[i] && slot_start[i] >= reclaimed);
       word[0] = slot_word0[i]; complement[0] = word[0];
       word[1] = slot_word1[i]; complement[1] = word[1];
       selector = 0; starts[0] = slot_start[i]; places[0] = 0; values[0] = word[0]; counts[0] = 0;
       resolved = (1 << slot_start[i]) - 1;
       i = 0;
       do
       :: i < SEQS ->
          if
          :: ACKED(i) && i >= starts[0] -> resolved = resolved | BIT(i)
          :: else
          fi;
          i++
       :: else -> break
       od;
       assert((covered & ~resolved) == 0);
       i = 0; kill_target = 1 }
  :: true
  fi
}
#endif
