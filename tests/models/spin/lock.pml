/* Model of the header lock, including takeover from a dead owner.
 *
 * The owner word contains the holder's incarnation, a number that is never reused, and a waiters
 * bit. The semaphore (`tokens`) only wakes waiters and does not grant the lock.
 *
 * Step                                    Implementation in mpqueue/native
 * Acquire or take over with a CAS         shm/robust_lock.c: mpq_lock_try
 * Check whether the owner is dead         shm/dead_process.c: mpq_member_is_dead
 * Set the waiters bit and sleep           shm/robust_lock.c: mpq_lock_sleep
 * Release, and post the semaphore if 0    shm/robust_lock.c: mpq_lock_release
 * Join and leave                          shm/member.c: mpq_join, mpq_leave
 *
 * `alive` represents a member's file lock, which the kernel releases only after the process's last
 * store. Spinning and timed wakeups that observe no change are not modeled. NO_POLLING disables
 * timed wakeups entirely, to verify that the semaphore is sufficient if no process dies.
 *
 * Verified properties:
 * - At most one live member is in the critical section.
 * - Only the owner releases the lock.
 * - There is no deadlock, even if a process is killed during a takeover.
 *
 * Seeded bugs:
 * BREAK_TIMEOUT         A waiter treats a live owner as dead after a timeout.
 * BREAK_PID             Liveness is checked by process ID, which a new process can reuse.
 * BREAK_NO_TAKEOVER     Waiters never check whether the owner is dead.
 * BREAK_TAKEOVER_STORE  The takeover uses a plain store instead of a CAS.
 * BREAK_WAITERS         A woken waiter acquires without setting the waiters bit (NO_POLLING). */
#ifndef MEMBERS
#define MEMBERS 3
#endif
#define VICTIMS MEMBERS
#ifndef INCARNATIONS
#define INCARNATIONS 4
#endif
#ifndef TURNS
#define TURNS 1
#endif
#include "killer.pml"

byte owner = 0; /* incarnation * 2 + waiters bit */
byte tokens = 0;
byte last = 0; /* the most recently assigned incarnation */
bool alive[INCARNATIONS + 1];
byte pid_of[INCARNATIONS + 1]; /* the process ID of each incarnation */
byte incarnation_of[MEMBERS + 1]; /* the current incarnation of each process ID */
byte inside = 0;

#ifdef BREAK_PID
#define DEAD(i) (incarnation_of[pid_of[i]] == 0)
#else
#define DEAD(i) (!alive[i] && (i) != me)
#endif
#ifdef BREAK_WAITERS
#define MINE (me * 2)
#else
#define MINE (me * 2 + contended)
#endif

inline lock() {
  do
  :: atomic {
       if
       :: owner == 0 -> owner = MINE; got = true
       :: else
       fi
     };
     if
     :: got -> break
     :: !got && contended ->
        now = owner;
        if
#ifdef BREAK_TIMEOUT
        :: now != 0 && now / 2 == seen / 2 ->
#else
#ifdef BREAK_NO_TAKEOVER
        :: false ->
#else
        :: now != 0 && now / 2 == seen / 2 && DEAD(now / 2) ->
#endif
#endif
           atomic {
             if
#ifdef BREAK_TAKEOVER_STORE
             :: owner = me * 2 + 1; got = true
#else
             :: owner == now -> owner = me * 2 + 1; got = true
             :: else
#endif
             fi
           };
           if
           :: got -> break
           :: else
           fi
        :: else
        fi
     :: else
     fi;
     now = owner; contended = true;
     if
     :: now != 0 && now % 2 == 0 ->
        atomic {
          if
          :: owner == now -> owner = now + 1; now = now + 1
          :: else -> now = 0 /* The owner word changed, so retry. */
          fi
        }
     :: else
     fi;
     if
     :: now != 0 ->
        seen = now;
        if
        :: atomic { tokens > 0 -> tokens-- }
#ifndef NO_POLLING
        :: owner != seen
#ifndef BREAK_NO_TAKEOVER
        :: DEAD(seen / 2)
#endif
#ifdef BREAK_TIMEOUT
        :: true
#endif
#endif
        fi
     :: else
     fi
  od
}

inline unlock() {
  atomic {
    if
    :: owner == me * 2 -> owner = 0; got = false
    :: else
    fi
  };
  if
  :: got ->
     atomic { assert(owner == me * 2 + 1); owner = 0; got = false };
     if
     :: tokens == 0 -> atomic { tokens < 3 -> tokens++ } /* The check and the post can race. */
     :: else
     fi
  :: else
  fi
}

active [MEMBERS] proctype Member() KILLABLE {
  byte me, now, seen, turn;
  bool contended, got, finished;
  do
  :: finished -> break
  :: else ->
     {
       atomic {
         if
         :: last < INCARNATIONS ->
            last++; me = last; alive[me] = true; pid_of[me] = _pid; incarnation_of[_pid] = me
         :: else -> finished = true
         fi
       };
       do
       :: finished -> break
       :: !finished && turn == TURNS -> break
       :: !finished && turn < TURNS ->
          lock();
          atomic { assert(inside == 0 || !alive[inside]); inside = me; now = 0; seen = 0 };
          atomic { assert(inside == me); inside = 0; contended = false };
          unlock();
          turn++
       od;
       /* The member detaches from the queue. */
       atomic { alive[me] = false; incarnation_of[_pid] = 0; finished = true }
     } unless { KILLED };
     if
     :: finished -> break
     :: else ->
        atomic { FINISH_KILL; now = 0; seen = 0; contended = false; got = false; turn = 0 };
        atomic { alive[me] = false; incarnation_of[_pid] = 0; me = 0 }
     fi
  od;
  EXIT
}
