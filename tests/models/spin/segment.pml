/* Model of preparing, reusing and reclaiming segment files with competing producers.
 *
 * Each segment has a generation number and a ring entry that records its state. A KEPT entry is a
 * reclaimed segment whose file is available for reuse.
 *
 * Step                                    Implementation in mpqueue/native
 * Take a free or abandoned ring entry     log/segment_prepare.c
 * Reuse a kept file or create a file      log/segment_prepare.c
 * Write the header, link the file, sync   log/segment_prepare.c (the first link wins)
 * Mark the entry as PREPARED              log/segment_prepare.c
 * Move the tail to the next segment       producer/claim.c (atomic under the header lock)
 * Keep or delete the oldest segment       ack/reclaim.c
 *
 * Files are represented by numbers. `label` is the generation in a file's header, and `synced`
 * records that the header is durable. With TIMEOUTS, a producer may stop waiting for the live
 * owner of a ring entry at any time and prepare the segment itself.
 *
 * Verified properties:
 * - When the tail enters a segment, its directory entry and header are correct and durable.
 * - A file is not reused or replaced while its segment is in use.
 * - There is no deadlock, regardless of where a process is killed.
 *
 * Seeded bugs:
 * BREAK_NO_TAKEOVER     A dead producer's ring entry is never taken over.
 * BREAK_PREPARED_FIRST  The entry is marked as PREPARED before the file is linked.
 * BREAK_RENAME          The new file replaces an existing file with the same name.
 * BREAK_KEPT_LOAD       A KEPT entry is taken with a plain store instead of a CAS.
 * BREAK_EARLY_RECLAIM   The oldest segment is reclaimed while it still contains the tail. */
#define VICTIMS 3
#define PREPARERS 2
#define RECLAIMER 3
#ifndef LASTGEN
#define LASTGEN 3
#endif
#define FILES 6
#ifndef INCARNATIONS
#define INCARNATIONS 3
#endif
#include "killer.pml"

#define EMPTY 0
#define PREPARING 1
#define PREPARED 2
#define KEPT 3
#define CODE(g) (ring[g] & 3)
#define OWNER(g) (ring[g] >> 2)

byte last = 0;
bool alive[INCARNATIONS + 1];
byte ring[LASTGEN + 2];
byte name[LASTGEN + 2]; /* the file linked under each generation's name, or 0 */
byte label[FILES + 1];
bool synced[FILES + 1];
bool durable[LASTGEN + 2]; /* the directory was synced after the link */
byte files = 1, tail = 1, oldest = 1;
bool kept = false; /* At most one file is kept for reuse. */
bool initialized = false; /* whether generation 1 has been created */

inline build() {
  file = 0; i = oldest;
  do
  :: i > 1 && file == 0 ->
     i--;
     seen = ring[i];
     if
     :: (seen & 3) == KEPT ->
        atomic {
          if
#ifdef BREAK_KEPT_LOAD
          :: true -> won = true; ring[i] = EMPTY; kept = false
#else
          :: ring[i] == seen -> won = true; ring[i] = EMPTY; kept = false
          :: else
#endif
          fi
        };
        if
        :: won ->
           atomic { /* rename */
             file = name[i]; name[i] = 0; won = false;
             assert(file == 0 || i < tail); /* The segment is no longer in use. */
#ifdef BREAK_KEPT_LOAD
             if
             :: file == 0 -> assert(false)
             :: else
             fi
#endif
           }
        :: else
        fi
     :: else
     fi
  :: else -> break
  od;
  i = 0; seen = 0;
  if
  :: file == 0 -> atomic { files < FILES -> files++; file = files }
  :: else
  fi;
#ifdef BREAK_PREPARED_FIRST
  ring[next] = me << 2 | PREPARED;
#endif
  atomic { label[file] = next; synced[file] = true }; /* The file is still private. */
  atomic {
    if
#ifdef BREAK_RENAME
    :: true -> assert(name[next] == 0 || tail < next); name[next] = file
#else
    :: name[next] == 0 -> name[next] = file
    :: else
#endif
    fi
  };
  durable[next] = true;
  file = 0;
  do
  :: CODE(next) == PREPARED -> break
  :: else ->
     seen = ring[next];
     atomic {
       if
       :: ring[next] == seen && (seen & 3) != PREPARED -> ring[next] = me << 2 | PREPARED; break
       :: else
       fi
     }
  od;
  seen = 0
}

active [PREPARERS] proctype Producer() KILLABLE {
  byte me, next, file, seen, i;
  bool owned, won, finished;
  do
  :: finished -> break
  :: else ->
     {
       atomic {
         if
         :: last < INCARNATIONS ->
            last++; me = last; alive[me] = true;
            if
            :: !initialized -> initialized = true; name[1] = 1; label[1] = 1
            :: else
            fi
         :: else -> goto out
         fi
       };
       do
       :: tail == LASTGEN -> break
       :: atomic { tail < LASTGEN && CODE(tail + 1) == PREPARED -> /* Move the tail. */
            next = tail + 1;
            assert(name[next] != 0 && label[name[next]] == next && synced[name[next]]);
            assert(durable[next]);
            tail = next; next = 0
          }
       :: tail < LASTGEN && CODE(tail + 1) != PREPARED ->
          next = tail + 1;
          if
          :: next > LASTGEN -> next = 0
          :: else ->
             seen = ring[next];
             if
             :: (seen & 3) == PREPARED
#ifdef BREAK_NO_TAKEOVER
             :: (seen & 3) == PREPARING
#else
             :: (seen & 3) == PREPARING && alive[seen >> 2]
             :: (seen & 3) == PREPARING && !alive[seen >> 2] ->
                atomic {
                  if
                  :: ring[next] == seen -> ring[next] = me << 2 | PREPARING; owned = true
                  :: else
                  fi
                }
#endif
             :: (seen & 3) == EMPTY ->
                atomic {
                  if
                  :: ring[next] == seen -> ring[next] = me << 2 | PREPARING; owned = true
                  :: else
                  fi
                }
             :: (seen & 3) == KEPT
             fi;
             if
             :: owned -> build()
#ifdef TIMEOUTS
             :: !owned && CODE(next) == PREPARING && files < FILES -> build() /* timeout */
#endif
             :: !owned && CODE(next) != PREPARING
             :: !owned && CODE(next) == PREPARING && ring[next] != seen
#ifndef BREAK_NO_TAKEOVER
             :: !owned && CODE(next) == PREPARING && !alive[OWNER(next)]
#endif
             fi;
             atomic { owned = false; seen = 0; next = 0 }
          fi
       od;
       alive[me] = false;
out:   finished = true
     } unless { KILLED };
     if
     :: finished -> break
     :: else ->
        atomic { FINISH_KILL; next = 0; file = 0; seen = 0; i = 0; owned = false; won = false };
        atomic { alive[me] = false; me = 0 }
     fi
  od;
  EXIT
}

active proctype Reclaimer() KILLABLE {
  bool finished, keep;
  do
  :: finished -> break
  :: else ->
     {
       do
#ifdef BREAK_EARLY_RECLAIM
       :: initialized && oldest <= tail && oldest < LASTGEN ->
#else
       :: oldest < tail ->
#endif
          if
          :: atomic { !kept -> keep = true }
          :: keep = false
          fi;
          if
          :: keep -> atomic { ring[oldest] = KEPT; kept = true }
          :: else ->
             name[oldest] = 0;
             ring[oldest] = EMPTY
          fi;
          oldest++
       :: tail == LASTGEN && oldest == tail -> break
       :: (exited & 6) == 6 -> break
       od;
       finished = true
     } unless { KILLED };
     if
     :: finished -> break
     :: else -> atomic { FINISH_KILL; keep = false }
     fi
  od;
  EXIT
}
