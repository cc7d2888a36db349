/* test_mutex.c - Locking assertions are enabled in test builds and tell threads apart. */
#include <pthread.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/mutex.h"

#include "check.h"

#define ABORTED 42

static struct mpq_mutex mutex;

static void on_abort(int signal_number)
{
    (void)signal_number;
    _exit(ABORTED);
}

static bool aborts(void (*action)(void))
{
    int status;
    const pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
        signal(SIGABRT, on_abort);
        close(STDERR_FILENO);
        action();
        _exit(0);
    }
    CHECK(waitpid(child, &status, 0) == child);
    return WIFEXITED(status) && WEXITSTATUS(status) == ABORTED;
}

static void require_locked(void)
{
    MPQ_ASSERT_LOCKED(&mutex);
}

static void require_unlocked(void)
{
    MPQ_ASSERT_UNLOCKED(&mutex);
}

static void *lock_and_exit(void *unused)
{
    mpq_mutex_lock(&mutex);
    return unused;
}

int main(void)
{
    mpq_mutex_init(&mutex);
    mpq_mutex_lock(&mutex);
    CHECK(!aborts(require_locked) && aborts(require_unlocked));
    mpq_mutex_unlock(&mutex);
    CHECK(aborts(require_locked) && !aborts(require_unlocked));

    pthread_t other;
    CHECK(pthread_create(&other, nullptr, lock_and_exit, nullptr) == 0);
    CHECK(pthread_join(other, nullptr) == 0);
    CHECK(aborts(require_locked) && !aborts(require_unlocked));
    return 0;
}
