"""A server that has not been used since a reboot is accepted only if it has every item."""

import shutil
from unittest import mock

import pytest

import mpqueue
from conftest import OpenQueue
from forward_rig import ForwardOnce, bodies, forward_once, run_server
from mpqueue.forward import Forwarder, open_sink
from mpqueue.forward.reconcile import Reconciler

pytestmark = pytest.mark.extended

__all__ = ["forward_once"]  # a fixture


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["redis", "postgres"])
def test_a_failover_after_a_reboot_needs_no_operator(
    open_queue: OpenQueue, forward_once: ForwardOnce, kind: str
) -> None:
    for server in run_server(kind):
        q = open_queue()
        q.put(b"1")
        forward_once(server.url, *["--create"] * (kind == "postgres"))
        q.put_many([b"2", b"3"])
        interrupted = mock.patch.object(Reconciler, "confirm", side_effect=KeyboardInterrupt)
        with interrupted, pytest.raises(KeyboardInterrupt):
            Forwarder(q, open_sink(server.url)).run(once=True)
        server.snapshot()  # The replica has the last batch, but nothing from after the reboot.
        rebooted = shutil.copytree(q.path, f"{q.path}-rebooted")
        assert "2 skipped" in forward_once(server.url, path=rebooted)
        server.roll_back()
        assert "0 resent, 0 lost" in forward_once(server.url, path=rebooted)
        assert bodies(server, q) == [b"1", b"2", b"3"]
        mpqueue.destroy(rebooted)


def test_a_failover_to_a_server_that_lacks_an_unconfirmed_item_is_refused(
    open_queue: OpenQueue, forward_once: ForwardOnce
) -> None:
    for server in run_server("postgres"):
        q = open_queue()
        q.put(b"1")
        forward_once(server.url, "--create")
        q.put_many([b"2", b"3"])
        interrupted = mock.patch.object(Reconciler, "confirm", side_effect=KeyboardInterrupt)
        with interrupted, pytest.raises(KeyboardInterrupt):
            Forwarder(q, open_sink(server.url)).run(once=True)
        server.snapshot()
        with server.client() as client:  # The replica has the batch's last item, but not its first.
            client.execute("DELETE FROM kept_mpq_message WHERE payload = '2'")
        rebooted = shutil.copytree(q.path, f"{q.path}-rebooted")
        assert "2 skipped" in forward_once(server.url, path=rebooted)
        server.roll_back()
        assert "--acked" in forward_once(server.url, path=rebooted, code=7)
        mpqueue.destroy(rebooted)
