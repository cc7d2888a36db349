/* trail.c - see trail.h. */
#include "trail.h"

#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <ucontext.h>
#include <unistd.h>

#include "tracer.h"

#define INSTRUCTIONS (1u << 20)
#define ADDRESSES (1u << 17)
#define NEVER UINT32_MAX

static struct {
    uint64_t address;
    uint32_t before; /* index of the previous visit to this address */
    uint32_t call, step; /* system calls so far, and single steps since the last one */
} trail[INSTRUCTIONS];
static uint32_t length;
static uint32_t calls;

/* ---- Recording */

static struct visited {
    uint64_t address; /* 0: a free slot */
    uint32_t last; /* index of the latest visit */
    bool is_call;
} visited[ADDRESSES];

static struct visited *find(uint64_t address)
{
    uint32_t at = (uint32_t)(address * 0x9E3779B97F4A7C15ULL >> 40) % ADDRESSES;
    while (visited[at].address != 0 && visited[at].address != address)
        at = (at + 1) % ADDRESSES;
    return &visited[at];
}

/* Records the next instruction and returns whether it is a system call. */
static bool remember(pid_t child, uint32_t step)
{
    const uint64_t address = tracer_where(child);
    struct visited *known = find(address);
    if (step != 0 && trail[length - 1].address == address)
        return false; /* A repeated string instruction counts once. */
    if (length == INSTRUCTIONS)
        tracer_failed("the trace exceeds the instruction limit of", INSTRUCTIONS);
    trail[length].address = address;
    trail[length].before = known->address == 0 ? NEVER : known->last;
    trail[length].call = calls;
    trail[length].step = step;
    if (known->address == 0) {
        known->address = address;
        known->is_call = tracer_at_call(child);
    }
    known->last = length++;
    return known->is_call;
}

void trail_record(pid_t child, uint32_t most)
{
    memset(visited, 0, sizeof visited);
    length = calls = 0;
    while (tracer_where(child) != (uintptr_t)tracer_perform)
        if (!tracer_step(child))
            tracer_failed("the child stopped before its operation began", 0);
    for (uint32_t step = 0;;) {
        if (step == most || remember(child, step)) {
            if (!tracer_skip(child))
                return;
            calls++;
            step = 0;
        } else {
            if (!tracer_step(child))
                return;
            step++;
        }
    }
}

uint64_t trail_length(void)
{
    return length;
}

uint32_t trail_calls(void)
{
    return calls;
}

/* ---- Killing at an instruction */

#if defined(__x86_64__)
typedef uint8_t code;
#define BREAK 0xCC
#define POINTER(context) (context)->uc_mcontext.gregs[REG_RIP]
#elif defined(__aarch64__)
typedef uint32_t code;
#define BREAK 0xD4200000
#define POINTER(context) (context)->uc_mcontext.pc
#else
#error "unsupported architecture"
#endif

static uint32_t hops[INSTRUCTIONS]; /* trace indexes of the breakpoints, in reverse order */
static uint32_t hops_left;
static code *breakpoint, original;

static void put_code(code *place, code value)
{
    *(volatile code *)place = value;
    __builtin___clear_cache((char *)place, (char *)(place + 1));
}

static void break_next(void)
{
    breakpoint = (code *)(uintptr_t)trail[hops[--hops_left]].address;
    original = *breakpoint;
    put_code(breakpoint, BREAK);
}

static void on_break(int number, siginfo_t *info, void *context)
{
    (void)number;
    (void)info;
    put_code(breakpoint, original);
    if (hops_left == 0)
        kill(getpid(), SIGKILL);
    POINTER((ucontext_t *)context) = (intptr_t)breakpoint;
    break_next();
}

/* Makes code writable. The mappings are private, so breakpoints affect only the child. */
static void make_code_writable(void)
{
    static bool is_open;
    char line[512], rights[5];
    uint64_t from, to;
    FILE *maps = is_open ? nullptr : fopen("/proc/self/maps", "re");
    while (maps != nullptr && fgets(line, sizeof line, maps) != nullptr)
        if (sscanf(line, "%lx-%lx %4s", &from, &to, rights) == 3 && strcmp(rights, "r-xp") == 0 &&
            strstr(line, "[vsyscall]") == nullptr &&
            mprotect((void *)(uintptr_t)from, to - from, PROT_READ | PROT_WRITE | PROT_EXEC) != 0)
            tracer_failed("changing code is not permitted here: errno", errno);
    if (maps != nullptr)
        fclose(maps);
    is_open = true;
}

bool trail_count(pid_t child, uint64_t instruction)
{
    for (uint32_t i = 0; i < trail[instruction].call; i++)
        if (!tracer_skip(child))
            return false;
    for (uint32_t i = 0; i < trail[instruction].step; i++)
        if (!tracer_step(child))
            return false;
    return true;
}

static void plan(uint32_t at)
{
    for (hops_left = 0; at != NEVER;) {
        hops[hops_left++] = at;
        at = trail[at].before == NEVER ? NEVER : trail[at].before + 1;
    }
}

bool trail_kill_at(void (*setup)(void *arg), void (*op)(void *arg), void *arg, uint64_t instruction)
{
    int status;
    make_code_writable();
    plan((uint32_t)instruction);
    fflush(nullptr);
    pid_t child = fork();
    if (child == 0) {
        const struct sigaction action = {.sa_sigaction = on_break, .sa_flags = SA_SIGINFO};
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (setup != nullptr)
            setup(arg);
        sigaction(SIGTRAP, &action, nullptr);
        break_next();
        tracer_perform(op, arg);
    }
    if (waitpid(child, &status, WUNTRACED) != child || WIFEXITED(status))
        tracer_failed("a child ended: wait status", status);
    if (WIFSTOPPED(status))
        tracer_kill(child);
    /* A breakpoint kills the child if SIGTRAP is blocked. */
    else if (WTERMSIG(status) != SIGKILL && WTERMSIG(status) != SIGTRAP)
        tracer_failed("a child got a signal", WTERMSIG(status));
    return !WIFSTOPPED(status);
}
