/* Crash injection shared by all models. A process can be killed before any of its steps.
 *
 * Killer is process 0, and it can kill processes 1..VICTIMS. It stores its target in `kill_target`,
 * which suspends all other processes until the target has taken its `unless` branch. A process
 * sets its bit in `exited` when it terminates.
 *
 * Killer performs at most DEATHS kills and may stop earlier. Spin therefore also reports a deadlock
 * that another kill would have resolved. Deadlocks appear as invalid end states. */
#define NO_TARGET 255
#ifndef DEATHS
#define DEATHS 1
#endif
byte kill_target = NO_TARGET;
byte deaths = 0;
byte exited = 0; /* one bit per process */

#define KILLABLE provided (kill_target == NO_TARGET || kill_target == _pid)
#define KILLED kill_target == _pid
#define FINISH_KILL kill_target = NO_TARGET
#define EXIT \
  atomic { \
    exited = exited | (1 << _pid); \
    if \
    :: kill_target == _pid -> kill_target = NO_TARGET \
    :: else \
    fi \
  }
#define HAS_EXITED(p) (exited & (1 << (p)))

active proctype Killer() provided (kill_target == NO_TARGET) {
  byte victim;
  do
  :: atomic { deaths < DEATHS ->
       deaths++; victim = 1;
       do
       :: victim <= VICTIMS && !HAS_EXITED(victim) -> kill_target = victim; break
       :: victim < VICTIMS -> victim++
       :: victim >= VICTIMS -> break
       od;
       victim = 0
     }
  :: break
  od
}
