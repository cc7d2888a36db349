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
    uint32_t before; /* where it met that address last */
    uint32_t call, step; /* so many system calls lie before it, so many single steps behind them */
} trail[INSTRUCTIONS];
static uint32_t length;
static uint32_t calls;

/* ---- learning */

static struct met {
    uint64_t address; /* 0: a free slot */
    uint32_t last; /* where it was met last */
    bool is_call;
} met[ADDRESSES];

static struct met *find(uint64_t address)
{
    uint32_t at = (uint32_t)(address * 0x9E3779B97F4A7C15ULL >> 40) % ADDRESSES;
    while (met[at].address != 0 && met[at].address != address)
        at = (at + 1) % ADDRESSES;
    return &met[at];
}

/* The next instruction; true when it is a system call. */
static bool remember(pid_t child, uint32_t step)
{
    const uint64_t address = tracer_where(child);
    struct met *known = find(address);
    if (step != 0 && trail[length - 1].address == address)
        return false; /* a string instruction repeats itself: it is one, nobody dies in its midst */
    if (length == INSTRUCTIONS)
        tracer_failed("a longer way than there is room for: instructions", INSTRUCTIONS);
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

void trail_learn(pid_t child, uint32_t most)
{
    memset(met, 0, sizeof met);
    length = calls = 0;
    while (tracer_where(child) != (uintptr_t)tracer_perform)
        if (!tracer_step(child))
            tracer_failed("a child that does not begin", 0);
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

/* ---- dying */

#if defined(__x86_64__)
typedef uint8_t code;
#define BREAK 0xCC
#define POINTER(context) (context)->uc_mcontext.gregs[REG_RIP]
#elif defined(__aarch64__)
typedef uint32_t code;
#define BREAK 0xD4200000
#define POINTER(context) (context)->uc_mcontext.pc
#else
#error "not written for this processor"
#endif

static uint32_t hops[INSTRUCTIONS]; /* the last comes first */
static uint32_t hops_left;
static code *broken, whole;

static void put_code(code *place, code value)
{
    *(volatile code *)place = value;
    __builtin___clear_cache((char *)place, (char *)(place + 1));
}

static void break_next(void)
{
    broken = (code *)(uintptr_t)trail[hops[--hops_left]].address;
    whole = *broken;
    put_code(broken, BREAK);
}

static void on_break(int number, siginfo_t *info, void *context)
{
    (void)number;
    (void)info;
    put_code(broken, whole);
    if (hops_left == 0)
        kill(getpid(), SIGKILL);
    POINTER((ucontext_t *)context) = (intptr_t)broken;
    break_next();
}

/* Code can be changed from now on, in the children alone: their pages are their own. */
static void open_code(void)
{
    static bool is_open;
    char line[512], rights[5];
    uint64_t from, to;
    FILE *maps = is_open ? NULL : fopen("/proc/self/maps", "re");
    while (maps != NULL && fgets(line, sizeof line, maps) != NULL)
        if (sscanf(line, "%lx-%lx %4s", &from, &to, rights) == 3 && strcmp(rights, "r-xp") == 0 &&
            strstr(line, "[vsyscall]") == NULL &&
            mprotect((void *)(uintptr_t)from, to - from, PROT_READ | PROT_WRITE | PROT_EXEC) != 0)
            tracer_failed("changing code is not permitted here: errno", errno);
    if (maps != NULL)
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

bool trail_die(void (*setup)(void *arg), void (*op)(void *arg), void *arg, uint64_t instruction)
{
    int status;
    open_code();
    plan((uint32_t)instruction);
    fflush(NULL);
    pid_t child = fork();
    if (child == 0) {
        const struct sigaction action = {.sa_sigaction = on_break, .sa_flags = SA_SIGINFO};
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (setup != NULL)
            setup(arg);
        sigaction(SIGTRAP, &action, NULL);
        break_next();
        tracer_perform(op, arg);
    }
    if (waitpid(child, &status, WUNTRACED) != child || WIFEXITED(status))
        tracer_failed("a child ended: wait status", status);
    if (WIFSTOPPED(status))
        tracer_kill(child);
    else if (WTERMSIG(status) != SIGKILL && WTERMSIG(status) != SIGTRAP) /* it was blocked */
        tracer_failed("a child got a signal", WTERMSIG(status));
    return !WIFSTOPPED(status);
}
