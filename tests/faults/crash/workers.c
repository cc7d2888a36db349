/* workers.c - see workers.h. */
#include "workers.h"

#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#define LINE 256

static char local_replay[LINE];
static char *replay = local_replay; /* In a worker, this buffer is shared with the parent. */

void workers_replay(const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(replay, LINE, format, arguments);
    va_end(arguments);
}

void workers_print_replay(void)
{
    if (replay[0] != '\0')
        fprintf(stderr, "replay: %s\n", replay);
    replay[0] = '\0';
}

void workers_report_short_run(uint64_t count, uint64_t least, const char *unit)
{
    if (count < least)
        printf("a short run: %llu %s, a full check has %llu\n", (unsigned long long)count, unit,
               (unsigned long long)least);
}

static void child(int (*work)(unsigned, struct counters *), unsigned worker, int out)
{
    struct counters mine = {};
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    const int rc = work(worker, &mine);
    exit(write(out, &mine, sizeof mine) == sizeof mine ? rc : 2);
}

int workers_run(int (*work)(unsigned worker, struct counters *counters), struct counters *total)
{
    pid_t pids[WORKERS];
    int pipes[2], rc = 0;
    *total = (struct counters){};
    char *lines =
        mmap(nullptr, WORKERS * LINE, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (lines == MAP_FAILED || pipe(pipes) != 0)
        return 2;
    for (unsigned worker = 0; worker < WORKERS; worker++) {
        replay = lines + worker * LINE;
        pids[worker] = fork();
        if (pids[worker] < 0)
            return 2;
        if (pids[worker] == 0)
            child(work, worker, pipes[1]);
    }
    for (unsigned ended = 0; ended < WORKERS; ended++) {
        int status = 0;
        const pid_t pid = wait(&status);
        for (unsigned worker = 0; worker < WORKERS; worker++)
            if (pids[worker] == pid) {
                pids[worker] = 0;
                replay = lines + worker * LINE;
            }
        if (WIFEXITED(status) && WEXITSTATUS(status) == 0)
            continue;
        if (rc == 0) {
            fprintf(stderr, "a worker ended with wait status %x\n", (unsigned)status);
            workers_print_replay();
            for (unsigned worker = 0; worker < WORKERS; worker++)
                if (pids[worker] > 0)
                    kill(pids[worker], SIGKILL);
        }
        rc = 1;
    }
    close(pipes[1]);
    for (struct counters mine; read(pipes[0], &mine, sizeof mine) == sizeof mine;) {
        for (int i = 0; i < COUNTERS; i++)
            total->sum[i] += mine.sum[i];
        if (mine.most > total->most)
            total->most = mine.most;
    }
    close(pipes[0]);
    if (rc == 0 && total->sum[0] == 0 && total->sum[1] == 0) {
        fprintf(stderr, "no cases were run; check the names on the command line\n");
        return 2;
    }
    return rc;
}
