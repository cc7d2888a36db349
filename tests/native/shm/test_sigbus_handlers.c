/* test_sigbus_handlers.c - Test the SIGBUS guard alongside other signal handlers.
 *
 * A SIGBUS that is unrelated to a queue must have the same effect as it would without mpqueue.
 * Each case runs in a separate child process. */
#include <errno.h>
#include <fcntl.h>
#include <setjmp.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "fixture.h"

enum { PASSED = 42 };

static struct fixture fixture;
static struct mpq_open_args args;

/* Run a case in a child. Return its exit status, or 256 plus the signal that killed it. */
static int run_in_child(void (*act)(void))
{
    fflush(nullptr);
    fixture_make(&fixture);
    args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
        signal(SIGBUS, SIG_DFL);
        act();
        _exit(0);
    }
    int status;
    CHECK(waitpid(child, &status, 0) == child);
    fixture_remove(&fixture);
    return WIFSIGNALED(status) ? 256 + WTERMSIG(status) : WEXITSTATUS(status);
}

static void handle(void (*handler)(int), int flags)
{
    struct sigaction action = {.sa_flags = flags};
    action.sa_handler = handler;
    CHECK(sigaction(SIGBUS, &action, nullptr) == 0);
}

/* Cause a SIGBUS in a mapping that does not belong to a queue. */
static void foreign_fault(void)
{
    int fd = memfd_create("foreign", 0);
    CHECK(fd >= 0 && ftruncate(fd, 4096) == 0);
    volatile char *at = mmap(nullptr, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    CHECK(at != MAP_FAILED && ftruncate(fd, 0) == 0);
    *at = 1;
}

/* Check that puts to a truncated segment return an error instead of killing the process. */
static void queue_fault(struct mpq_queue *queue)
{
    struct mpq_error error;
    char name[128];
    uint64_t seq;
    CHECK_STATUS(put(queue, "body", 4, &seq, &error), MPQ_OK, error);
    snprintf(name, sizeof name, "%s/segment-000000000001", fixture.path);
    CHECK(truncate(name, 0) == 0);
    for (int i = 0; i < 3; i++) {
        CHECK_STATUS(put(queue, "body", 4, &seq, &error), MPQ_SYSTEM, error);
        CHECK_EQ(error.os_errno, EFAULT);
    }
}

static void pass(int signal_number)
{
    (void)signal_number;
    _exit(PASSED);
}

/* Like Python's faulthandler, these handlers restore the previous handler and re-raise. */
static struct sigaction displaced[2];
static volatile sig_atomic_t called[2];

static void raise_again(int which)
{
    called[which]++;
    sigaction(SIGBUS, &displaced[which], nullptr);
    raise(SIGBUS);
}

static void raise_again_0(int signal_number)
{
    (void)signal_number;
    raise_again(0);
}

static void raise_again_1(int signal_number)
{
    (void)signal_number;
    raise_again(1);
}

static void displace(int which)
{
    struct sigaction action = {.sa_flags = SA_NODEFER};
    action.sa_handler = which == 0 ? raise_again_0 : raise_again_1;
    CHECK(sigaction(SIGBUS, &action, &displaced[which]) == 0);
}

static void exit_with_calls(int signal_number)
{
    (void)signal_number;
    _exit(called[0] * 10 + called[1]);
}

/* ---- Signals unrelated to a queue */

static void faults_before(void)
{
    handle(pass, 0);
    (void)open_queue(&args);
    foreign_fault();
}

static void faults_between(void)
{
    (void)open_queue(&args);
    handle(pass, 0);
    (void)open_queue(&args);
    foreign_fault();
}

static void faults_after(void)
{
    (void)open_queue(&args);
    handle(pass, 0);
    foreign_fault();
}

static void a_foreign_fault_reaches_its_handler(void)
{
    CHECK_EQ(run_in_child(faults_before), PASSED);
    CHECK_EQ(run_in_child(faults_between), PASSED);
    CHECK_EQ(run_in_child(faults_after), PASSED);
}

static void sent_by_itself(void)
{
    (void)open_queue(&args);
    kill(getpid(), SIGBUS);
}

static void raised(void)
{
    (void)open_queue(&args);
    raise(SIGBUS);
}

static void faults_with_no_handler(void)
{
    (void)open_queue(&args);
    foreign_fault();
}

static void faults_ignored(void)
{
    signal(SIGBUS, SIG_IGN);
    (void)open_queue(&args);
    foreign_fault();
}

static void sent_ignored(void)
{
    signal(SIGBUS, SIG_IGN);
    (void)open_queue(&args);
    kill(getpid(), SIGBUS);
    raise(SIGBUS);
    _exit(PASSED);
}

static void default_and_ignored_dispositions_are_preserved(void)
{
    CHECK_EQ(run_in_child(sent_by_itself), 256 + SIGBUS);
    CHECK_EQ(run_in_child(raised), 256 + SIGBUS);
    CHECK_EQ(run_in_child(faults_with_no_handler), 256 + SIGBUS);
    CHECK_EQ(run_in_child(faults_ignored), 256 + SIGBUS); /* A real fault cannot be ignored. */
    CHECK_EQ(run_in_child(sent_ignored), PASSED);
}

static sigjmp_buf home;

static void jump_home(int signal_number)
{
    (void)signal_number;
    siglongjmp(home, 1);
}

static void recovers_from_its_own(void)
{
    (void)open_queue(&args);
    handle(jump_home, 0);
    (void)open_queue(&args);
    volatile int jumps = 0;
    for (volatile int i = 0; i < 1000; i++)
        if (sigsetjmp(home, 1) == 0)
            foreign_fault();
        else
            jumps++;
    queue_fault(open_queue(&args));
    _exit(jumps == 1000 ? PASSED : 1);
}

static void a_handler_may_jump_out_each_time(void)
{
    CHECK_EQ(run_in_child(recovers_from_its_own), PASSED);
}

static void resets(void)
{
    handle(jump_home, (int)SA_RESETHAND);
    (void)open_queue(&args);
    if (sigsetjmp(home, 1) == 0)
        foreign_fault();
    foreign_fault();
}

static void sa_resethand_is_honored(void)
{
    CHECK_EQ(run_in_child(resets), 256 + SIGBUS);
}

/* ---- Handlers that re-raise */

static void chain(void (*last)(void))
{
    handle(exit_with_calls, 0);
    (void)open_queue(&args);
    displace(0);
    (void)open_queue(&args);
    displace(1);
    (void)open_queue(&args);
    last();
}

static void raise_bus(void)
{
    raise(SIGBUS);
}

static void chain_raised(void)
{
    chain(raise_bus);
}

static void chain_faults(void)
{
    chain(foreign_fault);
}

static void chain_to_the_end(void)
{
    (void)open_queue(&args);
    displace(0);
    (void)open_queue(&args);
    raise(SIGBUS);
}

static void each_handler_is_called_once(void)
{
    CHECK_EQ(run_in_child(chain_raised), 11);
    CHECK_EQ(run_in_child(chain_faults), 11);
    CHECK_EQ(run_in_child(chain_to_the_end), 256 + SIGBUS);
}

/* Grow the stack in advance, because Valgrind does not grow it for nested signals. */
static void grow_stack(void)
{
    volatile char buffer[256 << 10];
    for (size_t i = 0; i < sizeof buffer; i += 4096)
        buffer[i] = 0;
}

static void handler_cycle(void)
{
    grow_stack();
    /* AddressSanitizer installs an alternate signal stack, which can be too small for the nested
     * signal frames that it takes to detect the cycle. */
    CHECK(sigaltstack(&(stack_t){.ss_flags = SS_DISABLE}, nullptr) == 0);
    (void)open_queue(&args);
    displace(0);
    (void)open_queue(&args);
    displace(0); /* This handler and the guard now each forward to the other. */
    (void)open_queue(&args);
    raise(SIGBUS);
}

static void repeated_reinstall(void)
{
    for (int i = 0; i < 100; i++) {
        displace(0);
        (void)open_queue(&args);
        sigaction(SIGBUS, &displaced[0], nullptr);
    }
    displace(1);
    queue_fault(open_queue(&args));
    raise(SIGBUS);
}

static void a_handler_cycle_terminates(void)
{
    CHECK_EQ(run_in_child(handler_cycle), 256 + SIGBUS);
    CHECK_EQ(run_in_child(repeated_reinstall), 256 + SIGBUS);
}

/* ---- Queue faults after another handler has replaced the guard */

static void queue_faults_behind(void)
{
    struct mpq_queue *queue = open_queue(&args);
    displace(0);
    queue_fault(queue);
    _exit(called[0] <= 1 ? PASSED : 1);
}

static void queue_faults_behind_a_blocking_one(void)
{
    struct mpq_queue *queue = open_queue(&args);
    displace(0);
    handle(raise_again_0, 0);
    queue_fault(queue);
    _exit(PASSED);
}

static void queue_faults_after_consumer_open(void)
{
    struct mpq_error error;
    struct mpq_call call = FOREVER;
    struct mpq_consumer *consumer;
    struct mpq_queue *queue = open_queue(&args);
    displace(0);
    CHECK_STATUS(mpq_consumer_open(queue, &call, &consumer, &error), MPQ_OK, error);
    queue_fault(queue);
    _exit(called[0] == 0 ? PASSED : 1); /* Opening the consumer reinstalled the guard. */
}

static void control_faults_after_consumer_open(void)
{
    struct mpq_error error;
    struct mpq_call call = FOREVER;
    struct mpq_consumer *consumer;
    char name[128];
    struct mpq_queue *queue = open_queue(&args);
    signal(SIGBUS, SIG_DFL); /* Simulate a library that resets the handler. */
    CHECK_STATUS(mpq_consumer_open(queue, &call, &consumer, &error), MPQ_OK, error);
    snprintf(name, sizeof name, "%s/control", fixture.path);
    CHECK(truncate(name, 0) == 0);
    CHECK_EQ(mpq_depth(queue), 0); /* no guard is armed here */
    CHECK_STATUS(mpq_check_control(queue, &error), MPQ_REMOVED, error);
    _exit(PASSED);
}

static void the_process_survives_queue_faults(void)
{
    CHECK_EQ(run_in_child(queue_faults_behind), PASSED);
    CHECK_EQ(run_in_child(queue_faults_behind_a_blocking_one), PASSED);
    CHECK_EQ(run_in_child(queue_faults_after_consumer_open), PASSED);
    CHECK_EQ(run_in_child(control_faults_after_consumer_open), PASSED);
}

int main(void)
{
    RUN(a_foreign_fault_reaches_its_handler);
    RUN(default_and_ignored_dispositions_are_preserved);
    RUN(a_handler_may_jump_out_each_time);
    RUN(sa_resethand_is_honored);
    RUN(each_handler_is_called_once);
    RUN(a_handler_cycle_terminates);
    RUN(the_process_survives_queue_faults);
    return 0;
}
