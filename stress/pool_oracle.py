"""Decide from the ledgers of a pool storm whether the worker pool kept its guarantees.

    client-<n>                  p <ns> <job> <kind>      about to be posted
                                a <job>                  the web server accepted the job
    worker-<supervisor>-<pid>   s <ns> <job> <attempt>   the task started
                                e                        the task is about to return
    kills                       <ns> <ns> <supervisor> <pid>
                                                         was killed (pid 0: the supervisor itself)

A healthy job may lose an attempt only to a kill of the worker that was running it, or of that
worker's supervisor, and the death of one worker can cost only one attempt. For the pool, a job runs
from just before its `s` record until just after its `e` record. A worker whose ledger ends with `e`
can therefore account for its last job or for one job that it was about to start.

The queue delays or dead-letters an item by storing a copy and then acking the original. Each kill
of a supervisor can therefore duplicate one item, but only an item that has failed an attempt.
"""

import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import ledger

POISON = ("segfault", "hang")
MAX_ATTEMPTS = 5  # The default of the pool.
BATCH_MAX = 256


class Kill(NamedTuple):
    """The times between which SIGKILL was sent."""

    before: int
    after: int


@dataclass(eq=False)
class Worker:
    """A worker process. `kill` is set if the storm killed it or its supervisor."""

    name: str
    kill: Kill | None
    supervisor_kill: Kill | None
    runs: list[Run] = field(default_factory=list)


@dataclass(eq=False)
class Run:
    """One call of the task."""

    worker: Worker
    position: int
    started_at: int
    attempt: int
    finished: bool = False

    @property
    def was_hit(self) -> bool:
        """Whether this was the last run of a worker that was killed."""
        return self.worker.kill is not None and self is self.worker.runs[-1]

    @property
    def may_be_unacked(self) -> bool:
        """Whether this run can belong to a batch whose outcome no supervisor has read."""
        recent = len(self.worker.runs) - self.position <= BATCH_MAX
        return recent and self.worker.supervisor_kill is not None


@dataclass
class Job:
    """A job that a client posted. If it was not accepted, it may or may not have been enqueued."""

    kind: str
    posted_at: int
    accepted: bool = False
    runs: list[Run] = field(default_factory=list)
    letters: list[int] = field(default_factory=list)  # The attempts of each of its dead letters.

    @property
    def attempts(self) -> int:
        """The highest attempt number that a run saw."""
        return max(run.attempt for run in self.runs)

    @property
    def unexplained_runs(self) -> int:
        """The number of runs, other than the last, whose ack no kill can have prevented."""
        return sum(not (run.was_hit or run.may_be_unacked) for run in self.runs[:-1])


def _read(directory: Path) -> tuple[dict[int, Job], list[Worker]]:
    jobs: dict[int, Job] = {}
    for path in directory.glob("client-*"):
        for record in ledger.read(path):
            if record[0] == "p":
                jobs[int(record[2])] = Job(record[3], int(record[1]))
            else:
                jobs[int(record[1])].accepted = True
    kills = {
        (owner, pid): Kill(int(before), int(after))
        for before, after, owner, pid in ledger.read(directory / "kills")
    }
    workers = []
    for path in directory.glob("worker-*"):
        _, owner, pid = path.name.split("-")
        supervisor_kill = kills.get((owner, "0"))
        worker = Worker(path.name, kills.get((owner, pid), supervisor_kill), supervisor_kill)
        workers.append(worker)
        for record in ledger.read(path):
            if record[0] == "s":
                run = Run(worker, len(worker.runs), int(record[1]), int(record[3]))
                worker.runs.append(run)
                jobs[int(record[2])].runs.append(run)
            else:
                worker.runs[-1].finished = True
    for job in jobs.values():
        job.runs.sort(key=lambda run: run.started_at)
    return jobs, workers


def judge(directory: Path, dead: list[tuple[int, int]]) -> tuple[list[str], Counter[str]]:
    """Return the violations and the counts. `dead` has each dead letter's job and attempts."""
    jobs, workers = _read(directory)
    for number, attempts in dead:
        jobs[number].letters.append(attempts)
    counts: Counter[str] = Counter()
    violations = []
    kills = filter(None, (worker.supervisor_kill for worker in workers))
    last_supervisor_kill = max((kill.after for kill in kills), default=0)
    for number, job in jobs.items():
        counts["accepted jobs"] += job.accepted
        if not (job.accepted or job.runs or job.letters):
            continue
        if problem := _check_job(job, last_supervisor_kill):
            violations.append(f"job {number} ({job.kind}) {problem}")
        elif job.kind in POISON:
            counts[f"{job.kind} jobs"] += 1
            counts["duplicated items"] += len(job.letters) - 1
        else:
            counts["healthy jobs that ran again"] += len(job.runs) > 1
            counts["duplicated items"] += job.unexplained_runs
    counts["dead letters"] = len(dead)
    if counts["duplicated items"] > len({worker.supervisor_kill for worker in workers} - {None}):
        violations.append("more items were duplicated than supervisors were killed")
    healthy = {number: job for number, job in jobs.items() if job.kind not in POISON and job.runs}
    return violations + _check_charges(healthy, workers, counts), counts


def _check_job(job: Job, last_supervisor_kill: int) -> str | None:
    if not job.runs:
        return "never ran"
    if job.kind in POISON:
        # A job whose last attempt ended with its supervisor gets one more attempt in isolation.
        isolated = {MAX_ATTEMPTS + 1} if last_supervisor_kill > job.runs[0].started_at else set()
        if not job.letters or set(job.letters) - {MAX_ATTEMPTS} - isolated:
            return f"has dead letters with the attempt counts {job.letters}"
    elif job.letters:
        return "is a dead letter"
    elif not any(run.finished for run in job.runs):
        return "never finished"
    elif any(not (run.finished or run.was_hit) for run in job.runs):
        return "was interrupted, but not by the storm"
    elif job.unexplained_runs and job.attempts == 1:
        return "ran again, although no kill affected it"
    return None


def _check_charges(jobs: dict[int, Job], workers: list[Worker], counts: Counter[str]) -> list[str]:
    """Match each attempt that a healthy job lost with a different killed worker."""
    between_jobs = {
        worker: worker.kill
        for worker in workers
        if worker.kill is not None and (not worker.runs or worker.runs[-1].finished)
    }
    unmatched = []
    for number, job in jobs.items():
        for attempt in range(1, job.attempts):
            counts["attempts lost by healthy jobs"] += 1
            earlier = [run for run in job.runs if run.attempt <= attempt]
            queued_at = earlier[-1].started_at if earlier else job.posted_at
            if hit := [run for run in earlier if run.attempt == attempt and run.was_hit]:
                between_jobs.pop(hit[-1].worker, None)
                continue
            if earlier and (run := earlier[-1]).attempt == attempt:
                # That run was not counted if its supervisor died, so a later kill may explain it.
                kill = run.worker.supervisor_kill
                queued_at = kill.after if kill else sys.maxsize
            retried_at = next(run.started_at for run in job.runs if run.attempt > attempt)
            unmatched.append((retried_at, queued_at, number, attempt))
    counts["of which before the task started"] = len(unmatched)
    violations = []
    # Giving the earliest kill to the earliest deadline finds a complete matching if one exists.
    for retried_at, queued_at, number, attempt in sorted(unmatched):
        candidates = [
            worker
            for worker, kill in between_jobs.items()
            if queued_at < kill.after and kill.before < retried_at
        ]
        if candidates:
            del between_jobs[min(candidates, key=between_jobs.__getitem__)]
        else:
            violations.append(f"job {number} lost attempt {attempt}, but no kill hit it")
    return violations
