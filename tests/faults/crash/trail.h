/* trail.h - Record an instruction trace once, then kill untraced children at any point in it.
 *
 * A child reaches the target through a chain of breakpoints that it sets itself. Each breakpoint is
 * at an address that is not executed between the previous breakpoint and the intended point. This
 * takes hundreds of signals, far fewer than the context switches of single-stepping.
 */
#ifndef TRAIL_H
#define TRAIL_H

#include <stdint.h>
#include <sys/types.h>

/* Records the trace of a child from tracer_start(), up to `most` instructions per system call. */
void trail_record(pid_t child, uint32_t most);
/* Return the number of instructions and of system calls in the trace. */
uint64_t trail_length(void);
uint32_t trail_calls(void);
/* Forks a child that runs `setup` and `op` and kills itself just before `instruction`. Returns
 * false if it took a different path, in which case it is killed after the operation. */
bool trail_kill_at(void (*setup)(void *arg), void (*op)(void *arg), void *arg,
                   uint64_t instruction);
/* Advances a traced child by the number of system calls and steps recorded for `instruction`, even
 * if it takes a different path. Returns false if the operation ended first. */
bool trail_count(pid_t child, uint64_t instruction);

#endif
