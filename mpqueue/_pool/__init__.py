"""Run jobs in child processes, for `WorkerPool`, `mpqueue work` and `mpqueue exec`.

The module `supervisor` contains the event loop, and `deliveries` decides how items are settled. The
modules `pool`, `scheduler`, `worker`, `channel` and `handler` use those two to implement
WorkerPool.
"""

# The exit codes of a run that did not complete every job. The command line defines the others.
CORRUPT = 5
UNDECODABLE = 8
DEAD_LETTERS = 9
IO_ERROR = 74
