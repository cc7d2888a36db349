/* Model of creating, recovering and joining a queue, including a late join by a forked child.
 *
 * The open lock serializes openers. Each member locks one byte of a range, so an opener that can
 * lock the entire range has exclusive access and runs recovery. These are file locks, which the
 * kernel releases when their holder dies.
 *
 * Step                                    Implementation in mpqueue/native
 * Write a temporary meta file, link it    shm/meta.c: mpq_meta_create (the first link wins)
 * Take the locks, then recover or join    queue/open.c: mpq_attach
 * Delete temporary files, reuse control   recovery/reuse_control.c: mpq_recover
 * Build and rename a new control file     recovery/rebuild_control.c: mpq_rebuild
 * Map the existing control file           shm/control.c: mpq_control_map
 * Lock the member's byte                  shm/member.c: mpq_join
 * Join on the first call after a fork     shm/member.c: mpq_rejoin
 *
 * Files are represented by numbers. If the control file is complete, recovery chooses
 * nondeterministically between reusing it and rebuilding it.
 *
 * Verified properties:
 * - At most one process runs recovery, and only while the queue has no members.
 * - Every member has mapped the current control file, and that file is complete.
 * - Joining fails only for a forked child whose control file was replaced before it joined.
 * - There is no deadlock.
 *
 * Seeded bugs:
 * BREAK_NO_OPEN_LOCK  Openers do not take the open lock.
 * BREAK_UNLOCK_EARLY  An opener releases the open lock before it locks its member byte.
 * BREAK_NAME_FIRST    The control file is renamed into place before it is complete.
 * BREAK_BLIND_JOIN    A forked child joins without checking that its control file is current.
 * BREAK_TEMP_DELETED  Creation fails if another opener has deleted the temporary meta file. */
#ifndef OPENERS
#define OPENERS 3
#endif
#define VICTIMS OPENERS
#define FILES 7
#include "killer.pml"

bool meta = false;
byte temp_meta = 0; /* one bit per process that has a temporary meta file */
byte control = 0, control_new = 0; /* files named control and control-new */
byte files = 0;
bool complete[FILES + 1];
byte open_lock = 0, range_lock = 0; /* the process that holds each lock, or 0 */
byte members = 0; /* one bit per process that has locked its member byte */
byte recoverer = 0;
byte inherited = 0; /* the control file mapped by a forked child that has not joined yet */
bool forked = false;

inline create_meta() {
  if
  :: !meta ->
     temp_meta = temp_meta | (1 << _pid);
     atomic {
       if
       :: meta /* Another process linked its file first, so use that one. */
       :: !meta && (temp_meta & (1 << _pid)) -> meta = true
       :: !meta && !(temp_meta & (1 << _pid)) -> assert(false)
#ifdef BREAK_TEMP_DELETED
       :: meta && !(temp_meta & (1 << _pid)) -> assert(false)
#endif
       fi;
       temp_meta = temp_meta & ~(1 << _pid)
     }
  :: meta
  fi
}

inline recover() {
  atomic { assert(members == 0 && recoverer == 0); recoverer = _pid };
  temp_meta = 0; /* Recovery deletes temporary files. */
  if
#ifdef BREAK_NAME_FIRST
  :: control != 0 -> mapped = control /* Assume that the file passes validation. */
#else
  :: control != 0 && complete[control] -> mapped = control /* Reuse the file. */
#endif
  :: files < FILES ->
     control_new = 0; /* Delete any file left by an interrupted rebuild. */
     atomic { files++; control_new = files; mapped = files };
#ifdef BREAK_NAME_FIRST
     control = control_new;
     complete[mapped] = true;
#else
     complete[mapped] = true;
     atomic { assert(control_new == mapped); control = control_new; control_new = 0 }
#endif
  fi;
  recoverer = 0
}

inline attach() {
#ifndef BREAK_NO_OPEN_LOCK
  atomic { open_lock == 0 -> open_lock = _pid };
#endif
  if
  :: atomic { range_lock == 0 && members == 0 -> range_lock = _pid };
     recover();
     range_lock = 0
  :: range_lock != 0 || members != 0 ->
     mapped = control;
     assert(mapped != 0 && complete[mapped])
  fi;
#ifdef BREAK_UNLOCK_EARLY
  open_lock = 0;
#endif
  atomic { range_lock == 0 -> members = members | (1 << _pid) };
#ifndef BREAK_NO_OPEN_LOCK
#ifndef BREAK_UNLOCK_EARLY
  open_lock = 0
#endif
#endif
}

inline use() {
  atomic { assert(mapped == control && complete[mapped] && recoverer == 0) }
}

active [OPENERS] proctype Opener() KILLABLE {
  byte mapped;
  bool finished;
  do
  :: finished -> break
  :: else ->
     {
       if
       :: atomic { inherited != 0 && !(members & (1 << _pid)) ->
            mapped = inherited; inherited = 0 };
          atomic { open_lock == 0 -> open_lock = _pid };
#ifndef BREAK_BLIND_JOIN
          if
          :: mapped != control -> open_lock = 0; mapped = 0; goto out /* The child must reopen. */
          :: else
          fi;
#endif
          members = members | (1 << _pid);
          open_lock = 0
       :: true ->
          create_meta();
          attach()
       fi;
       use();
       if
       :: atomic { !forked -> forked = true; inherited = mapped } /* The child joins later. */
       :: true
       fi;
       use();
       members = members & ~(1 << _pid);
out:   finished = true
     } unless { KILLED };
     if
     :: finished -> break
     :: else ->
        atomic { FINISH_KILL; mapped = 0 };
        atomic {
          members = members & ~(1 << _pid);
          if
          :: open_lock == _pid -> open_lock = 0
          :: else
          fi;
          if
          :: range_lock == _pid -> range_lock = 0
          :: else
          fi;
          if
          :: recoverer == _pid -> recoverer = 0
          :: else
          fi
        }
     fi
  od;
  EXIT
}
