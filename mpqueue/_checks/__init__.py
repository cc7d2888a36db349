"""Checks that keep `with item:`, `task_done()` and loops from acking unfinished work.

These constructs ack implicitly, which is safe only if the work on the item is complete. Each of the
following modules detects one sign of incomplete work:

- `unwinding`: An exception is propagating, as in a `finally` clause.
- `interrupts`: The application has caught a Ctrl-C or another signal that interrupted the work.
- `system_commands`: Ctrl-C has killed a command that the work ran with `os.system()`.
- `yield_check` and `task_flow`: A generator has passed the item to its caller.
- `early_exit`: The block can end its loop before it has used the item, or only returns the item.
- `skipped_work`: A loop is ending before it has used the value from `get()`.
- `background_work`: The block only passes the work to a thread, task or process.
- `late_commit`: The work is in a database transaction that is not committed.
- `buffered_output`: The output of the work is still in the buffer of a file.
- `compressed_output`: The output is in a compressed file that is still open.
- `uncommitted`: A put that the work started is unfinished.
- `unawaited`: The work was a call of a coroutine function without `await`.
- `executors`: An executor has rejected the work because the program is stopping.

`blame` decides whether a failure counts against an item. The remaining modules inspect frames,
bytecode and asyncio tasks for these checks. The C extension calls the checks from
native/python/checks, and docs/reference/acks.md specifies their effects.
"""
