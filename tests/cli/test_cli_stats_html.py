"""`mpqueue stats --html` writes a self-contained page with the same values as stats()."""

import subprocess
from html.parser import HTMLParser
from pathlib import Path

import pytest

import mpqueue
from forked_cli import run_cli
from mpqueue._model import layout
from mpqueue.cli.monitor import history

VOID = {"meta"}


class Page(HTMLParser):
    """A parser that collects table rows and checks that the tags are balanced."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.seen: list[str] = []
        self.rows: dict[str, str] = {}
        self.cells: list[str] = []
        self.feed(text)
        self.close()
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Record an opening tag, rejecting scripts and external resources."""
        assert tag not in ("script", "link", "img", "iframe")
        assert not any(name in ("src", "href") or name.startswith("on") for name, _ in attrs)
        self.seen.append(tag)
        if tag not in VOID:
            self.open.append(tag)
        if tag == "tr":
            self.cells = []

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Record a self-closing tag."""
        self.seen.append(tag)

    def handle_endtag(self, tag: str) -> None:
        """Check that the tag closes the innermost open element."""
        assert self.open.pop() == tag
        if tag == "tr" and len(self.cells) == 2:
            self.rows[self.cells[0]] = self.cells[1]

    def handle_data(self, data: str) -> None:
        """Record the text of a table cell."""
        if self.open and self.open[-1] == "td":
            self.cells.append(data)


def write_page(path: Path, file: Path) -> subprocess.CompletedProcess[str]:
    """Run `mpqueue stats PATH --html FILE`."""
    return run_cli("stats", path, "--html", file, text=True)


def test_the_page_has_every_number_and_escapes_names(tmp_path: Path) -> None:
    path, file = tmp_path / "<b>a & 'b'\n\x1b[31m", tmp_path / "page.html"
    with mpqueue.Queue(path, segment_size=1 << 16, durability="sync") as q:
        q.put_many([b"x" * 3000] * 40, atomic=False)
        with q.consumer() as c:
            c.take()
            c._discard_until(c.peek().seq + 1)
            held = c.reserve_many(3)
            done = write_page(path, file)
            assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
            now = q.stats()
            c.ack_many(held)
    text = file.read_text()
    found = Page(text)
    assert "<b>" not in text
    assert "\x1b" not in text
    assert "&lt;b&gt;a &amp; &#x27;b&#x27;\\x0a\\x1b[31m" in text
    for name in ("items_enqueued", "reserved_bytes", "depth", "items_skipped", "segments"):
        assert found.rows[name] == f"{getattr(now, name):,}", name
    assert set(found.rows) == {n for n in vars(now) if n != "sync_duration_seconds"}
    assert found.seen.count("rect") > now.segments + now.kept_segments


def test_empty_and_closed_queues_have_a_page(tmp_path: Path) -> None:
    path, file = tmp_path / "spool", tmp_path / "page.html"
    mpqueue.Queue(path).close()
    assert write_page(path, file).returncode == 0
    Page(file.read_text())


def test_missing_queue_or_invalid_target_writes_no_page(tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    done = write_page(tmp_path / "none", file)
    assert done.returncode == 7
    assert "no queue here" in done.stderr
    assert not file.exists()
    mpqueue.Queue(tmp_path / "spool").close()
    done = write_page(tmp_path / "spool", tmp_path)  # a directory cannot be replaced
    assert done.returncode == 2


def test_page_continues_the_history_of_the_page_it_replaces(tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    with mpqueue.Queue(tmp_path / "spool") as q, mpqueue.Queue(tmp_path / "other") as other:
        for depth in (1, 2, 3):
            q.put(b"x")
            assert write_page(tmp_path / "spool", file).returncode == 0
            found = [sample[1:] for sample in history.read(str(file), q.uuid)]
            assert found == [(n, n) for n in range(1, depth + 1)]
            assert Page(file.read_text()).seen.count("polyline") == (depth > 1)
        assert write_page(tmp_path / "other", file).returncode == 0
        assert [s.depth for s in history.read(str(file), other.uuid)] == [0], "history is per queue"
        samples = [history.Sample(1000 + n, n, n) for n in range(2000)]
        file.write_text(f"{file.read_text()}<p {history.attribute(q.uuid, samples)}>")
        assert write_page(tmp_path / "spool", file).returncode == 0
        kept = history.read(str(file), q.uuid)
        assert (len(kept), kept[-1].depth, kept[-2]) == (history.SAMPLES_MAX, 3, samples[-1])


def test_history_survives_a_report_on_a_queue_that_awaits_recovery(tmp_path: Path) -> None:
    path, file = tmp_path / "spool", tmp_path / "page.html"
    with mpqueue.Queue(path) as q:
        q.put(b"x")
        uuid = q.uuid
    assert write_page(path, file).returncode == 0
    (path / "control").unlink()
    assert write_page(path, file).returncode == 0
    assert [sample.depth for sample in history.read(str(file), uuid)] == [1]


def test_page_lists_quarantined_files(tmp_path: Path) -> None:
    path, file = tmp_path / "spool", tmp_path / "page.html"
    with mpqueue.Queue(path) as q:
        q.put_many([b"one", b"two"])
        with mpqueue.inspect(path) as view:
            record = next(iter(view.items()))
        with (path / layout.segment_name(record.generation)).open("r+b") as segment:
            segment.seek(record.offset + layout.FRAME_HEADER)
            segment.write(b"!!!")
        with q.consumer() as consumer, pytest.raises(mpqueue.Corrupt):
            consumer.reserve(0)
    (path / "corrupt" / "notes of mine").touch()
    assert write_page(path, file).returncode == 0
    text = file.read_text()
    Page(text)
    assert "Quarantined files: 1<" in text
    assert f"<td>{record.generation}</td><td>{record.offset:,}</td>" in text
