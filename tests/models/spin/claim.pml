/* Model of claiming, writing and publishing frames, and of skipping a dead producer's claim.
 *
 * The tail record has two halves. A writer fills the inactive half and commits it by incrementing
 * the selector. A gap is a frame that the consumer skips because its producer died.
 *
 * Step                                    Implementation in mpqueue/native
 * Take the header lock                    shm/robust_lock.c (atomic here; see lock.pml)
 * Write frame headers after the tail      producer/claim.c
 * Write the inactive half and selector    shm/control.c: mpq_tail_write
 * Write bodies, publish last to first     producer/claim.c: mpq_claim_publish
 * Read the tail without the lock          shm/control.c: mpq_tail_read
 * Scan and resolve frames                 consumer/ordered_scan.c
 * Turn an abandoned claim into a gap      log/frame.c: mpq_claim_to_gap
 *
 * One producer puts a batch of two items and another puts a single item. Either may restart after
 * a kill. Positions equal sequence numbers in this model, so a difference indicates a torn read.
 *
 * Verified properties:
 * - A read of the tail record is never torn, even if a writer was killed during an update.
 * - Every frame before the tail has a header.
 * - A delivered item has its complete body.
 * - A batch is delivered completely or not at all.
 * - Every item whose put returned is delivered.
 * - A frame remains claimed by its live producer until that producer publishes it.
 * - There is no deadlock.
 *
 * Seeded bugs:
 * BREAK_IN_PLACE       The producer overwrites the active half of the tail record.
 * BREAK_SELECT_FIRST   The producer commits the tail before it writes the headers.
 * BREAK_PUBLISH_FIRST  The producer publishes a frame before it writes the body.
 * BREAK_FIRST_TO_LAST  The producer publishes a batch from first frame to last.
 * BREAK_GAP_ALIVE      The consumer turns a live producer's claim into a gap after a timeout.
 * BREAK_GAP_BLIND      The consumer does not reread the frame after finding its producer dead.
 * BREAK_GAP_ORDER      The consumer marks gaps first to last and does not resume after a kill.
 * BREAK_NO_RECHECK     The consumer does not reread the selector after reading the tail record. */
#ifndef VICTIMS
#define VICTIMS 3 /* 2 excludes the consumer, and 1 also excludes the second producer. */
#endif
#define PRODUCERS 2
#define CONSUMER 3
#ifndef INCARNATIONS
#define INCARNATIONS 3
#endif
#define FRAMES 8
#include "killer.pml"

#define FREE 0
#define CLAIMED 1
#define READY 2
#define GAP 3
#define CODE(s) ((s) & 3)
#define OWNER(s) ((s) >> 2)
#define ONLY 0
#define FIRST 1
#define LAST 2

byte lock = 0;
byte last = 0;
bool alive[INCARNATIONS + 1];
byte selector = 0;
byte position[2], seq[2], check[2];
byte state[FRAMES], role[FRAMES], header[FRAMES], body[FRAMES];
byte window_start = 0; /* All earlier frames are resolved. held.pml adds held items. */
byte returned = 0, delivered = 0; /* one bit per frame */
bool consumed = false;

active [PRODUCERS] proctype Producer() KILLABLE {
  byte me, at, half, count, i;
  bool finished;
  do
  :: finished -> break
  :: else ->
     {
       atomic {
         if
         :: last < INCARNATIONS -> last++; me = last; alive[me] = true
         :: else -> goto out
         fi;
         count = (_pid == 1 -> 2 : 1)
       };
       atomic { lock == 0 || !alive[lock] -> lock = me };
       atomic {
         half = selector & 1; at = position[half];
         assert(position[half] == seq[half] && check[half] == seq[half]);
#ifndef BREAK_IN_PLACE
         half = 1 - half
#endif
       };
#ifdef BREAK_SELECT_FIRST
       position[half] = at + count; seq[half] = at + count; check[half] = at + count;
       selector++;
#endif
       do
       :: i < count ->
          atomic { header[at + i] = at + i + 1;
            role[at + i] = (count == 1 -> ONLY : (i == 0 -> FIRST : LAST)) };
          state[at + i] = me << 2 | CLAIMED;
          i++
       :: else -> break
       od;
#ifndef BREAK_SELECT_FIRST
       position[half] = at + count;
       seq[half] = at + count;
       check[half] = at + count;
#ifndef BREAK_IN_PLACE
       selector++;
#endif
#endif
       lock = 0;
#ifdef BREAK_PUBLISH_FIRST
       i = count;
       do
       :: i > 0 -> i--; state[at + i] = me << 2 | READY
       :: else -> break
       od;
#endif
       i = 0;
       do
       :: i < count -> body[at + i] = me; i++
       :: else -> break
       od;
#ifndef BREAK_PUBLISH_FIRST
       do
       :: i > 0 ->
          i--;
#ifdef BREAK_FIRST_TO_LAST
#define WHICH (at + count - 1 - i)
#else
#define WHICH (at + i)
#endif
          atomic { assert(state[WHICH] == (me << 2 | CLAIMED)); state[WHICH] = me << 2 | READY }
       :: else -> break
       od;
#endif
       atomic {
         returned = returned | (1 << at);
         if
         :: count == 2 -> returned = returned | (2 << at)
         :: else
         fi;
         at = 0; half = 0; i = 0
       };
       alive[me] = false;
out:   finished = true
     } unless { KILLED };
     if
     :: finished -> break
     :: else ->
        atomic { FINISH_KILL; at = 0; half = 0; count = 0; i = 0 };
        atomic { alive[me] = false; me = 0 }
     fi
  od;
  EXIT
}

inline gap(n) {
  atomic {
    if
    :: CODE(state[n]) != GAP -> state[n] = OWNER(state[n]) << 2 | GAP
    :: else
    fi
  }
}

active proctype Consumer() KILLABLE {
  byte at, pos, num, sum, sel, now;
  do
  :: consumed -> break
  :: else ->
     {
       at = window_start;
       do
       :: atomic { sel = selector };
          pos = position[sel & 1];
          num = seq[sel & 1];
          sum = check[sel & 1];
          if
#ifdef BREAK_NO_RECHECK
          :: true ->
#else
          :: selector != sel
          :: selector == sel ->
#endif
             assert(pos == num && num == sum);
             if
             :: at < pos ->
                atomic { now = state[at]; assert(CODE(now) != FREE && header[at] == at + 1) };
                if
                :: CODE(now) == READY ->
                   atomic { assert(body[at] == OWNER(now)); delivered = delivered | (1 << at) };
                   at++; window_start = at
                :: CODE(now) == CLAIMED ->
                   if
                   :: state[at] != now
#ifdef BREAK_GAP_ALIVE
                   :: true ->
#else
                   :: !alive[OWNER(now)] ->
#endif
                      if
#ifndef BREAK_GAP_BLIND
                      :: CODE(state[at]) == READY -> goto retry
#endif
                      :: else
                      fi;
#ifdef BREAK_GAP_ORDER
                      gap(at);
#endif
                      if
                      :: role[at] == FIRST -> gap(at + 1)
                      :: else
                      fi;
#ifndef BREAK_GAP_ORDER
                      gap(at);
#endif
                      at++; window_start = at
                   fi
                :: CODE(now) == GAP ->
#ifndef BREAK_GAP_ORDER
                   if
                   :: role[at] == FIRST -> gap(at + 1)
                   :: else
                   fi;
#endif
                   at++; window_start = at
                fi
             :: at >= pos && (exited & 6) == 6 && selector == sel -> break
             :: else -> selector != sel || (exited & 6) == 6
             fi
          fi;
retry:    atomic { pos = 0; num = 0; sum = 0; sel = 0; now = 0 }
       od;
       consumed = true
     } unless { KILLED };
     if
     :: consumed -> break
     :: else -> atomic { FINISH_KILL; at = 0; pos = 0; num = 0; sum = 0; sel = 0; now = 0 }
     fi
  od;
  atomic {
    pos = 0;
    do
    :: pos < at ->
       assert(!(returned & (1 << pos)) || (delivered & (1 << pos)));
       assert(role[pos] != FIRST || ((delivered >> pos) & 1) == ((delivered >> (pos + 1)) & 1));
       pos++
    :: else -> break
    od
  };
  EXIT
}
