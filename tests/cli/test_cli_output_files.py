"""Output files are durable before items are acked, and symbolic links are preserved."""

from pathlib import Path

import pytest

import mpqueue
from conftest import RunPython
from mpqueue.cli.support import exit_codes, output


@pytest.mark.parametrize("command", ["get", "export"])
def test_a_failed_sync_is_reported_and_acks_nothing(
    spool: Path, tmp_path: Path, run_python: RunPython, command: str
) -> None:
    with mpqueue.Queue(spool) as queue:
        queue.put(b"job")
        run_python(
            f"""
            import errno, os
            from mpqueue.cli import main
            def fail(fd):
                assert os.fstat(fd).st_size > 0
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            os.fsync = fail
            os.dup2(os.open({str(tmp_path / "out")!r}, os.O_WRONLY | os.O_CREAT), 1)
            assert main([{command!r}, {str(spool)!r}]) == 74
            """
        )
        assert len(queue) == 1


def test_a_symbolic_link_is_refused(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("target")
    with pytest.raises(exit_codes.UsageError, match="symbolic link"):
        output.replace_file(str(tmp_path / "link"), "text")
    assert (tmp_path / "link").is_symlink()
