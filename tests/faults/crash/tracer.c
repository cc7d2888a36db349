/* tracer.c - see tracer.h. */
#include "tracer.h"

#include <elf.h>
#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/uio.h>
#include <sys/user.h>
#include <sys/wait.h>
#include <unistd.h>

#define UNTRACEABLE 77 /* exit code of a child that cannot be traced */

void tracer_init(char **argv)
{
    if (getenv("GLIBC_TUNABLES") != nullptr)
        return;
    setenv("GLIBC_TUNABLES",
           "glibc.cpu.x86_rep_stosb_threshold=0x1000000:"
           "glibc.cpu.x86_rep_movsb_threshold=0x1000000",
           1);
    execv("/proc/self/exe", argv);
}

[[gnu::noinline]] void tracer_perform(void (*op)(void *arg), void *arg)
{
    op(arg);
    raise(SIGSTOP);
    _exit(0);
}

pid_t tracer_start(void (*setup)(void *arg), void (*op)(void *arg), void *arg)
{
    int status;
    fflush(nullptr);
    pid_t child = fork();
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (setup != nullptr)
            setup(arg);
        if (ptrace(PTRACE_TRACEME, 0, nullptr, nullptr) != 0)
            _exit(UNTRACEABLE);
        raise(SIGSTOP);
        tracer_perform(op, arg);
    }
    if (waitpid(child, &status, 0) != child)
        tracer_failed("waitpid failed: errno", errno);
    if (WIFEXITED(status) && WEXITSTATUS(status) == UNTRACEABLE)
        tracer_failed("ptrace is not permitted here: wait status", status);
    if (!WIFSTOPPED(status))
        tracer_failed("a child failed to start: wait status", status);
    if (ptrace(PTRACE_SETOPTIONS, child, nullptr, PTRACE_O_TRACESYSGOOD | PTRACE_O_EXITKILL) != 0)
        tracer_failed("ptrace is not permitted here: errno", errno);
    return child;
}

void tracer_kill(pid_t child)
{
    int status;
    kill(child, SIGKILL);
    do {
        if (waitpid(child, &status, 0) != child)
            tracer_failed("waitpid failed: errno", errno);
    } while (WIFSTOPPED(status));
}

static bool resume(pid_t child, int how)
{
    int status;
    if (ptrace(how, child, nullptr, nullptr) != 0 || waitpid(child, &status, 0) != child)
        tracer_failed("a child cannot be resumed: errno", errno);
    if (!WIFSTOPPED(status))
        tracer_failed("a child ended: wait status", status);
    const int number = WSTOPSIG(status);
    if (number != SIGTRAP && number != (SIGTRAP | 0x80) && number != SIGSTOP)
        tracer_failed("a child got a signal", number);
    return number != SIGSTOP;
}

bool tracer_step(pid_t child)
{
    return resume(child, PTRACE_SINGLESTEP);
}

bool tracer_skip(pid_t child)
{
    return resume(child, PTRACE_SYSCALL) && resume(child, PTRACE_SYSCALL);
}

void tracer_finish(pid_t child)
{
    while (resume(child, PTRACE_CONT))
        ;
}

uint64_t tracer_where(pid_t child)
{
    struct user_regs_struct registers;
    struct iovec all = {&registers, sizeof registers};
    if (ptrace(PTRACE_GETREGSET, child, NT_PRSTATUS, &all) != 0)
        tracer_failed("cannot read registers: errno", errno);
#if defined(__x86_64__)
    return registers.rip;
#elif defined(__aarch64__)
    return registers.pc;
#else
#error "unsupported architecture"
#endif
}

bool tracer_at_call(pid_t child)
{
    const long word = ptrace(PTRACE_PEEKTEXT, child, tracer_where(child), nullptr);
#if defined(__x86_64__)
    return (word & 0xFFFF) == 0x050F;
#else
    return (word & 0xFFFFFFFF) == 0xD4000001;
#endif
}

void tracer_pin(unsigned worker)
{
    cpu_set_t all, one;
    if (sched_getaffinity(0, sizeof all, &all) != 0 || CPU_COUNT(&all) <= (int)worker)
        return;
    CPU_ZERO(&one);
    for (size_t cpu = 0; cpu < CPU_SETSIZE; cpu++)
        if (CPU_ISSET(cpu, &all) && worker-- == 0) {
            CPU_SET(cpu, &one);
            (void)sched_setaffinity(0, sizeof one, &one);
            return;
        }
}
