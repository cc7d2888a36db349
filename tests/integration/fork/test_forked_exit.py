"""Only the consumer's own process warns that sys.exit() has left an item unacked."""

from pathlib import Path

from conftest import RunPython


def test_a_forked_child_exits_without_a_warning(run_python: RunPython, spool: Path) -> None:
    script = """
        import logging, os, sys, warnings, mpqueue
        warnings.simplefilter("ignore", DeprecationWarning)  # The queue may have a thread.
        with mpqueue.Queue(sys.argv[1]) as queue, queue.consumer() as consumer:
            queue.put(b"item")
            with consumer.reserve():
                if child := os.fork():
                    assert os.waitpid(child, 0)[1] == 0
                name = "parent" if child else "child"
                logging.basicConfig(stream=sys.stdout, format=f"{name} %(message)s")
                sys.exit()
    """
    (warning,) = run_python(script, spool).splitlines()
    assert warning.startswith(f"parent {spool}: sys.exit() was called")
