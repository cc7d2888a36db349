"""The `logging.config.dictConfig` examples in docs/howto/logging.md work as written.

Each example runs in its own process, because the logging configuration is global.
"""

import io
import logging.handlers
import re
from pathlib import Path

import pytest

import mpqueue
from conftest import OpenQueue, RunPython
from mpqueue.logging import QueueHandler, decode

PAGE = (Path(__file__).resolve().parents[3] / "docs/howto/logging.md").read_text()
FACTORY, LISTENER = re.findall(
    r'^```python\n("handlers": .*?)^```$', PAGE, re.DOTALL | re.MULTILINE
)


def _configured(handlers: str) -> str:
    return f"""
import logging, logging.config, logging.handlers
logging.config.dictConfig({{
"version": 1,
"root": {{"level": "INFO", "handlers": ["queue"]}},
{handlers}
}})
"""


def test_handler_factory_works_on_every_python_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run_python: RunPython
) -> None:
    monkeypatch.chdir(tmp_path)
    run_python(
        _configured(FACTORY)
        + """
logging.getLogger("app").debug("not this")
logging.getLogger("app").info("this")
"""
    )
    with mpqueue.Queue("spool") as q, q.consumer() as consumer:
        assert [decode(item.body).getMessage() for item in consumer.drain(ack="on_read")] == [
            "this"
        ]
        assert q.options.durability == "interval"
    mpqueue.destroy("spool")


def test_the_listener_key_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run_python: RunPython
) -> None:
    monkeypatch.chdir(tmp_path)
    run_python(
        _configured(LISTENER)
        + """
listener = logging.getHandlerByName("queue").listener
assert isinstance(listener, logging.handlers.QueueListener)
listener.handlers[0].setLevel("WARNING")
listener.start()
logging.getLogger("app").warning("this")
logging.getLogger("app").info("not this")
listener.stop()
"""
    )
    assert (tmp_path / "app.log").read_text() == "this\n"
    mpqueue.destroy("spool")


@pytest.mark.extended
@pytest.mark.parametrize("call", ["basicConfig(force=True)", "config.dictConfig({'version': 1})"])
def test_a_handler_can_stop_its_listener_while_logging_is_reconfigured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run_python: RunPython, call: str
) -> None:
    monkeypatch.chdir(tmp_path)
    run_python(
        f"""
        import logging.config, signal, mpqueue.logging
        signal.alarm(30)

        class Handler(mpqueue.logging.QueueHandler):
            def close(self):
                listener.stop()
                super().close()

        with mpqueue.Queue("spool") as q:
            listener = mpqueue.logging.QueueListener(q, logging.FileHandler("app.log"))
            listener.start()
            logging.root.addHandler(Handler(q))
            logging.warning("this")
            logging.{call}
        """
    )
    assert (tmp_path / "app.log").read_text() == "this\n"
    mpqueue.destroy("spool")


def test_the_default_listener_writes_the_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run_python: RunPython
) -> None:
    monkeypatch.chdir(tmp_path)
    setup = _configured(re.sub(r'"listener": .*', "", LISTENER))
    run_python(
        f"""{setup}
logging.warning("this")
logging.root.handlers[0].listener.start()
logging.root.handlers[0].listener.stop()
"""
    )
    assert (tmp_path / "app.log").read_text() == "this\n"
    mpqueue.destroy("spool")


def test_an_assigned_listener_keeps_its_identity(open_queue: OpenQueue) -> None:
    handler = QueueHandler(open_queue())
    output = logging.StreamHandler(stream := io.StringIO())
    handler.listener = listener = logging.handlers.QueueListener(handler.queue, output)
    assert handler.listener is listener
    handler.handle(logging.LogRecord("app", logging.INFO, "", 0, "this", None, None))
    listener.start()
    handler.listener.stop()
    assert stream.getvalue() == "this\n"


def test_a_running_listener_can_be_stopped_through_the_handler(open_queue: OpenQueue) -> None:
    handler = QueueHandler(open_queue(codec="unsafe-pickle"))
    (listener := logging.handlers.QueueListener(handler.queue)).start()
    handler.listener, thread = listener, listener._thread
    handler.listener.stop()
    assert not thread.is_alive()


def test_a_subclass_can_have_its_own_listener_attribute(open_queue: OpenQueue) -> None:
    class Handler(QueueHandler):
        _listener = "private"

    assert Handler(open_queue())._listener == "private"
