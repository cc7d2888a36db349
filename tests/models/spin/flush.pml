/* Model of group commit, the durable watermark and flush errors.
 *
 * Flushes are numbered. A producer's ticket is the number of the next flush to start after it has
 * published its frame. The leader flushes for all waiting producers. A frame is final once it is
 * published or marked as a gap. A failed flush poisons the queue, so that later puts fail.
 *
 * Step                                    Implementation in mpqueue/native
 * Claim and publish                       producer/claim.c (atomic here; see claim.pml)
 * Take a ticket                           log/flush.c: mpq_flush_ticket
 * Wait, or become the leader              log/flush.c: CAS on flush_owner
 * Number the flush                        log/flush.c: increment of flush_started
 * Find the final frames and call msync    log/flush.c
 * Raise done, then the watermark          log/flush.c: flush_done, durable_position
 * Poison the queue                        shm/meta.c: mpq_poison
 * Deliver frames below the watermark      consumer/ordered_scan.c: mpq_visible_limit
 * Flush on behalf of a dead producer      consumer/reserve_wait.c
 *
 * The search for final frames is atomic here, which is safe because a final frame stays final.
 * The implementation uses a racy estimate of contention to choose between waiting for the leader
 * and flushing in parallel, so the model makes that choice nondeterministically. `disk` has a bit
 * for each frame whose final state was written by a completed msync.
 *
 * Options:
 * - PRODUCERS_ONLY omits the consumer.
 * - ORPHANS lets the consumer flush only for gaps and for dead producers.
 * - STOPS lets one producer stop forever during a flush, as with SIGSTOP.
 * - EIO lets one msync fail. The kernel then treats the pages as clean. It reports the error once
 *   to each file description that is already open, and never to one that is opened later.
 *
 * Verified properties:
 * - An item is on disk when its put returns successfully.
 * - Every frame below the watermark, and thus every delivered item, is final and on disk.
 * - There is no deadlock, even if a process is killed or the leader is stopped.
 *
 * Seeded bugs:
 * BREAK_NUMBER_LATE      A flush takes its number after msync has started.
 * BREAK_TICKET_EARLY     A producer takes its ticket before it publishes.
 * BREAK_DONE_FIRST       A flush is marked as done before msync.
 * BREAK_WATERMARK_STORE  The watermark is set with a plain store, so it can move backward.
 * BREAK_WATERMARK_LATE   The new watermark is computed after msync.
 * BREAK_OWN_PAGES        A flush writes only the caller's frame.
 * BREAK_NO_SUCCESSOR     A dead leader is not replaced, and waiting producers never time out.
 * BREAK_NO_TIMEOUT       Producers wait forever for a stopped leader (STOPS).
 * BREAK_NO_CONSUMER      The consumer does not flush on behalf of dead producers.
 * BREAK_NO_REDIRTY       The first flush through a new mapping does not dirty its pages (EIO).
 * BREAK_DONE_ON_ERROR    A flush is marked as done even though msync failed (EIO). */
#ifndef VICTIMS
#define VICTIMS 3 /* 2 excludes the consumer. */
#endif
#define PRODUCERS 2
#ifndef INCARNATIONS
#define INCARNATIONS 3
#endif
#define FRAMES INCARNATIONS
#include "killer.pml"

#define CLAIMED 1
#define READY 2
#define GAP 3
#define CODE(i) (state[i] & 3)
#define OWNER(i) (state[i] >> 2)
#define FINAL(i) (CODE(i) >= READY)
#ifdef BREAK_NO_SUCCESSOR
#define VACANT(i) ((i) == 0)
#else
#define VACANT(i) ((i) == 0 || !alive[i])
#endif
#ifdef ORPHANS /* The real consumer also flushes for a live producer, but only after a timeout. */
#define ORPHAN(i) (CODE(i) == GAP || !alive[OWNER(i)])
#else
#define ORPHAN(i) true
#endif
#define BIT(i) (1 << (i))

byte last = 0;
bool alive[INCARNATIONS + 1];
byte state[FRAMES + 1];
byte tail = 0, watermark = 0, started = 0, done = 0, leader = 0;
byte disk = 0, head = 0;
byte stopped = 0; /* the incarnation that is stopped forever, or 0 */
bool poison = false, consumed = false;
#ifdef EIO
bool failed = false; /* whether the writeback error has occurred */
byte dropped = 0; /* frames that the failed writeback did not write */
bool error_reported[4];
#endif

inline flush(own) {
  atomic {
    error = poison;
    if
    :: !error ->
#ifndef BREAK_NUMBER_LATE
       started++; number = started
#endif
    :: else
    fi
  };
  if
  :: error
  :: !error ->
#ifdef STOPS
     if
     :: atomic { stopped == 0 && me != 0 -> stopped = me }; goto halt
     :: true
     fi;
#endif
     atomic {
       from = watermark; to = tail; prefix = from;
       do
       :: prefix < to && FINAL(prefix) -> prefix++
       :: else -> break
       od
     };
#ifdef BREAK_DONE_FIRST
     atomic { done = (number > done -> number : done) };
#endif
     atomic { /* msync starts and covers only the stores made so far. */
       i = from; covered = 0;
       do
       :: i < to ->
          if
#ifdef BREAK_OWN_PAGES
          :: i == own && FINAL(i) -> covered = covered | BIT(i)
#else
          :: FINAL(i) -> covered = covered | BIT(i)
#endif
          :: else
          fi;
#ifdef EIO
#ifndef BREAK_NO_REDIRTY
          if
          :: fresh -> dropped = dropped & ~BIT(i)
          :: else
          fi;
#endif
#endif
          i++
       :: else -> break
       od;
       i = 0; from = 0
     };
#ifdef BREAK_NUMBER_LATE
     atomic { started++; number = started };
#endif
     atomic { /* msync ends */
#ifdef EIO
       if
       :: !failed && (covered & ~disk) != 0 ->
          failed = true; dropped = dropped | (covered & ~disk)
       :: true -> disk = disk | (covered & ~dropped)
       fi;
       error = (error_reported[_pid] != failed); error_reported[_pid] = failed;
#else
       disk = disk | covered;
#endif
       covered = 0
     };
#ifdef BREAK_WATERMARK_LATE
     atomic {
       do
       :: prefix < to && FINAL(prefix) -> prefix++
       :: else -> break
       od
     };
#endif
     if
     :: error ->
#ifdef BREAK_DONE_ON_ERROR
        atomic { done = (number > done -> number : done) };
#endif
        poison = true
     :: !error ->
        atomic { done = (number > done -> number : done) };
#ifdef BREAK_WATERMARK_STORE
        watermark = prefix;
#else
        atomic { watermark = (prefix > watermark -> prefix : watermark) };
#endif
#ifdef EIO
        fresh = false
#endif
     fi
  fi;
  atomic { number = 0; from = 0; to = 0; prefix = 0 }
}

active [PRODUCERS] proctype Producer() KILLABLE {
  byte me, mine, ticket, seen, number, from, to, prefix, covered, i;
  bool finished, leads, contended, error, fresh;
  do
  :: finished -> break
  :: else ->
     {
       atomic {
         if
         :: last < INCARNATIONS && !poison -> last++; me = last; alive[me] = true
         :: else -> goto out
         fi;
#ifdef EIO
         fresh = true; error_reported[_pid] = failed;
#endif
         mine = tail; state[mine] = me << 2 | CLAIMED; tail++
       };
#ifdef BREAK_TICKET_EARLY
       ticket = started + 1;
#endif
       atomic { assert(CODE(mine) == CLAIMED); state[mine] = me << 2 | READY };
#ifndef BREAK_TICKET_EARLY
       ticket = started + 1;
#endif
       if
       :: contended = true
       :: contended = false
       fi;
       do
       :: true ->
          if
          :: done >= ticket -> break
          :: else
          fi;
          if
          :: poison -> goto failure
          :: else
          fi;
          seen = leader;
          if
          :: VACANT(seen) ->
             atomic {
               if
               :: leader == seen -> leader = me; leads = true
               :: else
               fi
             }
          :: else
          fi;
          seen = 0;
          if
          :: leads || !contended ->
             if
             :: done < ticket || poison -> flush(mine)
             :: else
             fi;
             atomic {
               if
               :: leads && leader == me -> leader = 0
               :: else
               fi;
               leads = false
             };
             if
             :: error -> goto failure
             :: else
             fi
          :: !leads && contended ->
             if /* Wakeups that observe no change are not modeled. */
             :: done >= ticket || leader == 0 || poison
#ifndef BREAK_NO_SUCCESSOR
             :: leader != 0 && !alive[leader]
#endif
#if !defined(BREAK_NO_TIMEOUT) && !defined(BREAK_NO_SUCCESSOR)
             :: leader != 0 && alive[leader] ->
                flush(mine);
                if
                :: error -> goto failure
                :: else -> goto success
                fi
#endif
             fi
          fi
       od;
       if
       :: poison -> goto failure
       :: else
       fi;
success:
       assert(disk & BIT(mine));
       goto failure;
halt:
endstop:
       false;
failure:
       alive[me] = false;
out:   finished = true
     } unless { KILLED };
     if
     :: finished -> break
     :: else ->
        atomic { FINISH_KILL; ticket = 0; seen = 0; number = 0; from = 0; to = 0; prefix = 0;
          covered = 0; i = 0; mine = 0; leads = false; contended = false; error = false;
          fresh = false;
          if
          :: stopped == me -> stopped = 0
          :: else
          fi
        };
        atomic { alive[me] = false; me = 0 }
     fi
  od;
  EXIT
}

#define ALL_EXITED ((exited & 6) == 6)
#ifdef STOPS
#define NO_MORE_PUTS (stopped != 0 || ALL_EXITED)
#else
#define NO_MORE_PUTS ALL_EXITED
#endif

#ifndef PRODUCERS_ONLY
active proctype Consumer() KILLABLE {
  byte me, at, number, from, to, prefix, covered, i;
  bool error, fresh;
  do
  :: consumed -> break
  :: else ->
     {
       at = head;
#ifdef EIO
       atomic { fresh = true; error_reported[_pid] = failed };
#endif
       do
       :: watermark < at -> assert(false) /* Delivered items must stay below the watermark. */
       :: at < watermark ->
          atomic {
            assert(FINAL(at) && (disk & BIT(at)));
            at++; head = at
          }
       :: at == watermark && at < tail ->
          if
          :: watermark != at || poison
          :: atomic { CODE(at) == CLAIMED && !alive[OWNER(at)] -> state[at] = OWNER(at) << 2 | GAP }
#ifndef BREAK_NO_CONSUMER
          :: FINAL(at) && !poison && ORPHAN(at) -> flush(at)
#endif
          fi;
          if
          :: poison && at >= watermark -> break
          :: else
          fi
       :: at == tail && NO_MORE_PUTS && at == tail -> break
       od;
       goto halted;
halt: false;
halted:
       consumed = true
     } unless { KILLED };
     if
     :: consumed -> break
     :: else ->
        atomic { FINISH_KILL; at = 0; number = 0; from = 0; to = 0; prefix = 0; covered = 0; i = 0;
          error = false; fresh = false }
     fi
  od;
  EXIT
}
#endif
