/* tracer.h - Run a child under ptrace, one instruction or one system call at a time. */
#ifndef TRACER_H
#define TRACER_H

#include <stdint.h>
#include <sys/types.h>

/* Reports a failure and exits. The program that uses the tracer defines this function. */
[[noreturn]] void tracer_failed(const char *what, int detail);

/* Restarts the program so that glibc does not use repeated string instructions for memset() and
 * memcpy(), which take one step per byte. Call it first in main(). */
void tracer_init(char **argv);
/* Forks a child that runs setup(arg) and stops. When resumed, it calls tracer_perform(). */
pid_t tracer_start(void (*setup)(void *arg), void (*op)(void *arg), void *arg);
/* Runs op(arg) in the child, then raises SIGSTOP. */
[[noreturn]] void tracer_perform(void (*op)(void *arg), void *arg);
/* Sends SIGKILL and reaps the child. */
void tracer_kill(pid_t child);
/* Executes one instruction. Returns false if the child stopped itself with SIGSTOP. */
bool tracer_step(pid_t child);
/* Runs until the next system call returns. The result is as for tracer_step(). */
bool tracer_skip(pid_t child);
/* Runs until the child stops itself. */
void tracer_finish(pid_t child);
/* Returns whether the next instruction is a system call. */
bool tracer_at_call(pid_t child);
/* Returns the address of the next instruction that the traced child will execute. */
uint64_t tracer_where(pid_t child);
/* Pins the process to one CPU. Stepping is twice as fast when tracer and child share a CPU. */
void tracer_pin(unsigned worker);

#endif
