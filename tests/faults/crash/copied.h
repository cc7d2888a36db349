/* copied.h - Simulate the death of a process by copying its queue directory.
 *
 * A copy of the files, with no file locks held, is the state that other processes would find if the
 * process died now. Copying is much cheaper than running a new process up to the same instruction.
 * The kernel's own cleanup is tested only by real kills.
 */
#ifndef COPIED_H
#define COPIED_H

#include <stdint.h>

#include "base/io.h"

/* Makes stat and fstat report the original inode numbers for the meta files of the latest copy.
 * Otherwise the core would detect the copy, start a new epoch and rebuild the control file. */
void copied_table(struct mpq_io *io);
/* Hashes the names, sizes and contents of all files under `from`, so that the caller can skip
 * duplicate states. The files stay mapped between calls, and only changed pages are rehashed. */
uint64_t copied_hash(const char *from, uint64_t seed);
/* Copies the directory `from` recursively to `to`, replacing any previous copy. */
void copied_make(const char *from, const char *to);
/* Takes the file lock of `incarnation` in the copy, so that the member appears to be alive. Returns
 * the descriptor that holds the lock, or -1 if the meta file does not exist yet. */
int copied_hold(const char *path, uint64_t incarnation);
void copied_remove(const char *path);

#endif
