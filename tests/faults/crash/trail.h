/* trail.h - the way of a child through its operation, instruction by instruction: learnt once under
 * ptrace, so that others, which run freely, can die at any of them.
 *
 * A child goes from breakpoint to breakpoint, each at an address that it does not meet before. That
 * takes some hundred of its own signals where single steps take as many thousand changes between
 * two processes, and does not depend on what else the machine does. */
#ifndef TRAIL_H
#define TRAIL_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>

/* Leads a child of tracer_start() through all of it; `most` instructions behind each system call.
 */
void trail_learn(pid_t child, uint32_t most);
/* Instructions, and the system calls among them. */
uint64_t trail_length(void);
uint32_t trail_calls(void);
/* A child does the same (see tracer_start()) and kills itself before that instruction. False: it
 * went another way, to its end, and is killed there. */
bool trail_die(void (*setup)(void *arg), void (*op)(void *arg), void *arg, uint64_t instruction);
/* Leads a child of tracer_start(), which may go another way, through as many system calls, and as
 * many instructions behind the last. False: it ended. */
bool trail_count(pid_t child, uint64_t instruction);

#endif
