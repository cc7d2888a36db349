"""A debugger can read every attribute of an object in any state without crashing the process."""

from pathlib import Path

import pytest

from conftest import RunPython

# The script reads attributes as `inspect.getmembers` does, but continues after an exception.
SCRIPT = """
    import contextlib, sys
    import mpqueue
    from mpqueue import _native

    def read(*objects):
        for each in objects:
            reads = [(getattr, each, name) for name in dir(each)]
            for function, *arguments in [*reads, (repr, each), (bool, each), (len, each)]:
                try:
                    function(*arguments)
                except Exception as error:
                    assert not isinstance(error, SystemError), error

    public = [getattr(mpqueue, name) for name in mpqueue.__all__]
    for kind in [*public, *vars(_native).values()]:
        if isinstance(kind, type):
            with contextlib.suppress(TypeError):
                read(kind.__new__(kind))

    def deliveries(consumer):
        return [
            consumer.reserve(),
            consumer.reserve_buffer(3),
            consumer.reserve_array(3, dtype="u8"),
        ]

    q = mpqueue.Queue(sys.argv[1])
    q.put_many([bytes(8)] * 15)
    typed = mpqueue.Queue(sys.argv[1] + "-typed", codec="json")
    typed.put([1])
    consumer, typed_consumer = q.consumer(), typed.consumer()
    consumer.reserve().dead_letter()
    settled = deliveries(consumer)
    for each in settled:
        each.ack()
    objects = [q, typed, consumer, typed_consumer, q.batch(), q.dead, q.dead.peek(), q.stats()]
    objects += [*settled, consumer.peek(), *deliveries(consumer), typed_consumer.reserve()]
    objects += [iter(settled[1]), settled[2]._data, q.options, *q.members()]
    read(*objects)
    for each in consumer, typed_consumer, q, typed:
        each.close()
        read(*objects)
"""


def test_every_attribute_can_be_read_in_every_state(run_python: RunPython, spool: Path) -> None:
    pytest.importorskip("numpy")
    run_python(SCRIPT, spool)
