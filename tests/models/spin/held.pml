/* Model of held items: marks, mark numbers, the two cursor slots and segment reclamation.
 *
 * The window start passes an unresolved item only if the item's frame has a mark. Resolving such an
 * item stores a mark with the next mark number, which takes effect when it is committed.
 *
 * Step                                    Implementation in mpqueue/native
 * Find the held items of earlier runs     ack/held_load.c
 * Scan a frame and correct its mark       consumer/ordered_scan.c: adopt_mark
 * Mark an item that is slow or delayed    ack/attempts.c: mpq_entry_mark
 * Resolve an item                         ack/ack.c: mpq_resolve
 * Advance the window start and commit     ack/window.c, ack/ack.c (atomic here; see cursor.pml)
 * Sync the marks and write a cursor slot  ack/held.c: mpq_held_sync, ack/cursor.c
 * Free a segment                          ack/reclaim.c
 * Recover from the newest valid slot      recovery/count_held.c
 *
 * The queue starts with items 0..SEQS-1, each in a segment of its own. Item 0 may be slow, in which
 * case it is resolved only after the segments of all other items have been freed.
 *
 * There is at most one power cut. It leaves each mark with any value that the mark has had
 * since it was last synced, and it can bring back freed files. One cursor slot may then be torn or
 * corrupt, even if it was synced.
 *
 * Verified properties:
 * - A new consumer finds exactly the items that the consumer record in use has not resolved.
 * - The count of held items equals the number of held items that the marks show.
 * - A segment is not freed while either cursor slot needs its item.
 * - A slow item blocks neither the delivery of later items nor the reclamation of their segments.
 * - Every item is resolved and every segment is freed in the end.
 *
 * Seeded bugs:
 * BREAK_MARK_LATE         The window start is committed before the mark is stored.
 * BREAK_NO_RELEASE        A resolved mark takes effect without a commit.
 * BREAK_NO_UNDO           A new consumer keeps an uncommitted mark below the window start.
 * BREAK_NO_ADOPT          The scan keeps an uncommitted mark in the ack window.
 * BREAK_SYNC_EARLY        The marks are synced before the snapshot instead of after it.
 * BREAK_NO_RESYNC         A new consumer does not sync the marks that it finds.
 * BREAK_RECLAIM_NEWEST    A segment is freed when only one slot has counted its mark.
 * BREAK_WINDOW_WAITS      The window start does not pass an unresolved item.
 * BREAK_RECLAIM_IN_ORDER  A segment is freed only after all earlier segments. */
#define VICTIMS 1
#ifndef SEQS
#define SEQS 3 /* 2 or 3 */
#endif
#ifndef WINDOW
#define WINDOW 2
#endif
#include "killer.pml"

#define BIT(q) (1 << (q))
#define ALL (BIT(SEQS) - 1)
#define MIN(a, b) ((a) < (b) -> (a) : (b))

/* The values of a mark. A value above HELD is a resolved mark with mark number value - HELD. */
#define NONE 0
#define HELD 1
#ifdef BREAK_NO_RELEASE
#define IS_HELD(q) (mark[q] == HELD)
#else
#define IS_HELD(q) (mark[q] == HELD || mark[q] > HELD + record.committed_mark_number)
#endif

#ifdef BREAK_RECLAIM_NEWEST
#define DURABLE_MARKS slot[1 - next].committed_mark_number
#else
#define DURABLE_MARKS MIN(slot[0].committed_mark_number, slot[1].committed_mark_number)
#endif
#ifdef BREAK_RECLAIM_IN_ORDER
#define MAY_DETACH(q) (freed == BIT(q) - 1)
#else
#define MAY_DETACH(q) true
#endif
#ifdef BREAK_WINDOW_WAITS
#define MAY_HOLD(q) false
#else
#define MAY_HOLD(q) (marked & BIT(q))
#endif

#define MAY_RESOLVE (unresolved & ~(slow && (freed | 1) != ALL))
#define MAY_FREE(q) (q < MIN(slot[0].start, slot[1].start) && !((unresolved | freed) & BIT(q)) && \
                     last_mark_number[q] <= DURABLE_MARKS && MAY_DETACH(q))
#define OUTDATED(s) (s.start != record.start || s.resolved != record.resolved || \
                     s.committed_mark_number != record.committed_mark_number)

/* The consumer record, or a copy of it. `resolved` has one bit per item. Its bits from `start` on
 * are the ack window. The lower bits are bookkeeping, which only assertions may read. */
typedef Record { byte start, resolved, held, committed_mark_number }

Record record; /* in the control file */
Record slot[2]; /* in the cursor file; an invalid slot is all zeros */
bool torn = false; /* slot[next] is invalid. */
bit next = 0; /* the older slot */
byte mark[SEQS]; /* in the page cache */
short on_disk[SEQS] = BIT(NONE); /* one bit for each value that the mark may have on disk */
byte freed = 0;
bool slow, ended = false;

inline copy(to, from) {
  to.start = from.start; to.resolved = from.resolved; to.held = from.held;
  to.committed_mark_number = from.committed_mark_number
}

inline clear(r) { r.start = 0; r.resolved = 0; r.held = 0; r.committed_mark_number = 0 }

inline pick(set) {
  i = 0;
  do
  :: BIT(i) & (set) -> break
  :: ((set) >> (i + 1)) != 0 -> i++
  od
}

inline write_mark(q, value) {
  mark[q] = value; on_disk[q] = on_disk[q] | BIT(value); dirty = dirty | BIT(q)
}

inline write_resolved(q) {
  committed_mark_number++; last_mark_number[q] = committed_mark_number;
  write_mark(q, HELD + committed_mark_number)
}

inline found_mark(q) {
#ifndef BREAK_NO_RESYNC
  dirty = dirty | BIT(q);
#endif
  marked = marked | BIT(q)
}

inline sync_marks() {
  for (i : 0 .. SEQS - 1) {
    on_disk[i] = (dirty & BIT(i) -> BIT(mark[i]) : on_disk[i])
  };
  dirty = 0; i = 0
}

inline commit() {
  do
  :: record.start < at && !(unresolved & BIT(record.start)) -> record.start++
  :: record.start < at && (unresolved & BIT(record.start)) && MAY_HOLD(record.start) ->
     record.start++; record.held++
  :: else -> break
  od;
  record.committed_mark_number = committed_mark_number
}

inline load() {
  committed_mark_number = record.committed_mark_number;
  do
  :: atomic { at < record.start ->
       assert(IS_HELD(at) == !(record.resolved & BIT(at)));
       if
       :: mark[at] == NONE
       :: IS_HELD(at) ->
          found_mark(at); unresolved = unresolved | BIT(at); i++;
#ifndef BREAK_NO_UNDO
          if
          :: mark[at] != HELD -> write_mark(at, HELD)
          :: else
          fi
#endif
       :: else -> found_mark(at); last_mark_number[at] = mark[at] - HELD
       fi;
       at++ }
  :: atomic { at == record.start -> assert(i == record.held); i = 0; break }
  od
}

inline scan() {
  if
  :: record.resolved & BIT(at)
  :: else -> unresolved = unresolved | BIT(at)
  fi;
  if
  :: mark[at] == NONE
  :: else ->
     found_mark(at);
     if
     :: record.resolved & BIT(at) -> write_resolved(at)
#ifndef BREAK_NO_ADOPT
     :: !(record.resolved & BIT(at)) && mark[at] != HELD -> write_mark(at, HELD)
#endif
     :: else
     fi
  fi;
  at++
}

active proctype Consumer() KILLABLE {
  byte at, i, stage, committed_mark_number, last_mark_number[SEQS];
  byte unresolved, marked, dirty; /* one bit per scanned item */
  Record snapshot;
  do
  :: ended -> break
  :: else ->
     {
       load();
       do
       :: atomic { at < SEQS && at < record.start + WINDOW -> scan() }
       :: atomic { record.start < at &&
                   (!(unresolved & BIT(record.start)) || MAY_HOLD(record.start)) -> commit() }
       :: atomic { (unresolved & ~marked) != 0 ->
            pick(unresolved & ~marked); marked = marked | BIT(i);
#ifdef BREAK_MARK_LATE
            commit() };
          atomic {
#endif
            write_mark(i, HELD); i = 0 }
       :: atomic { MAY_RESOLVE != 0 ->
            pick(MAY_RESOLVE);
            if
            :: marked & BIT(i) -> write_resolved(i)
            :: else
            fi };
          atomic {
            unresolved = unresolved & ~BIT(i); record.resolved = record.resolved | BIT(i);
            record.held = record.held - (i < record.start);
            i = 0; commit() }
       /* The cursor writer thread runs between the steps above, which hold the mutex. */
       :: atomic { stage == 0 && (torn || OUTDATED(slot[next])) ->
#ifdef BREAK_SYNC_EARLY
            sync_marks(); stage = 1 }
       :: atomic { stage == 1 -> commit(); copy(snapshot, record); stage = 2 }
#else
            commit(); copy(snapshot, record); stage = 1 }
       :: atomic { stage == 1 -> sync_marks(); stage = 2 }
#endif
       :: atomic { stage == 2 -> clear(slot[next]); torn = true; stage = 3 }
       :: atomic { stage == 3 ->
            copy(slot[next], snapshot); clear(snapshot); torn = false; next = 1 - next; stage = 0 }
#define FREE(q) atomic { stage == 0 && MAY_FREE(q) -> \
                  assert(slot[0].resolved & slot[1].resolved & BIT(q)); freed = freed | BIT(q) }
       :: FREE(0)
       :: FREE(1)
#if SEQS > 2
       :: FREE(2)
#endif
       :: freed == ALL -> break
       od;
       atomic { assert(record.resolved == ALL && record.held == 0); ended = true }
     } unless { KILLED };
     if
     :: ended -> break
     :: else ->
        atomic {
          FINISH_KILL;
          for (i : 0 .. SEQS - 1) { last_mark_number[i] = 0 };
          at = 0; i = 0; stage = 0; committed_mark_number = 0; unresolved = 0; marked = 0;
          dirty = 0;
          clear(snapshot) }
     fi
  od;
  EXIT
}

/* A power cut kills the consumer. Recovery copies one valid slot to the other slot and to the
 * consumer record. */
active proctype Power() provided (kill_target == NO_TARGET) {
  byte i, q;
  if
  :: slow = true
  :: true
  fi;
  if
  :: atomic { !ended ->
       for (q : 0 .. SEQS - 1) {
         pick(on_disk[q]); mark[q] = i; on_disk[q] = BIT(i)
       };
       if
       :: i = 1 - next
       :: !torn -> i = next /* The newest slot is corrupt. */
       fi;
       copy(record, slot[i]); copy(slot[1 - i], record);
       assert((freed & ~record.resolved) == 0);
       torn = false; next = 0; freed = 0; i = 0; q = 0; kill_target = 1 }
  :: true
  fi
}
