"""Run jobs in child processes, for `WorkerPool`, `mpqueue work` and `mpqueue exec`.

`supervisor` is the event loop, and `deliveries` decides how items are settled. `pool`, `worker`,
`channel` and `handler` build the worker pool on them.
"""

# The exit codes of a run that did not complete every job. The command line defines the others.
CORRUPT = 5
UNDECODABLE = 8
DEAD_LETTERS = 9
IO_ERROR = 74
