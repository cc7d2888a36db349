"""Run jobs in child processes, for `WorkerPool`, `mpqueue work` and `mpqueue exec`.

The module `supervisor` contains the event loop, and `deliveries` decides how items are settled. The
modules `pool`, `scheduler`, `worker`, `channel` and `handler` use those two to implement
WorkerPool.
"""

# The exit statuses of a run that did not complete every job. `mpqueue.cli` has the other statuses.
CORRUPT = 5
UNDECODABLE = 8
DEAD_LETTERS = 9
IO_ERROR = 74
