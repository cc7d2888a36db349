"""The self-contained report of `mpqueue stats --html`, with inline SVG charts and no scripts."""

import html
import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import mpqueue
from mpqueue._model import sizing
from mpqueue._model.stats import buckets
from mpqueue._util.display import human_time
from mpqueue.cli.monitor import history, sampling
from mpqueue.cli.support import output

SIGNATURE = rb'(?s)<!doctype html>\n.*</h1>\n<p class="dim">mpqueue '
"""A regular expression that matches the beginning of every report."""

_STYLE = """
:root { color-scheme: light dark; --ink: #1d2733; --dim: #64748b; --line: #d8dee6; --bad: #b42318;
  --paper: #fff; --a: #2f6fde; --b: #93b7f2; --c: #f2a93b; --d: #c9d1db; --e: #2e9e6b; }
@media (prefers-color-scheme: dark) { :root { --ink: #e6ebf1; --dim: #94a3b8; --line: #334155;
  --bad: #ff8a80; --paper: #0f1720; --a: #6aa1ff; --b: #3b5f9e; --d: #475569; --e: #55c896; } }
body { font: 15px/1.5 system-ui, sans-serif; color: var(--ink); background: var(--paper);
  max-width: 60rem; margin: 2rem auto; padding: 0 1rem; }
h1 { font-size: 1.25rem; overflow-wrap: anywhere; margin: 0; }
h2 { font-size: 1rem; margin: 2rem 0 .5rem; }
p { margin: .25rem 0; } .dim { color: var(--dim); } .bad { color: var(--bad); font-weight: 600; }
dl { display: grid; grid-template-columns: repeat(auto-fill, minmax(9.5rem, 1fr)); gap: .75rem;
  margin: 1rem 0; }
dl div { border: 1px solid var(--line); border-radius: .5rem; padding: .5rem .75rem; }
dt { color: var(--dim); font-size: .8rem; } dd { margin: 0; font-size: 1.25rem; }
svg { display: block; width: 100%; height: auto; } svg text { font-size: 11px; fill: var(--dim); }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; }
th, td { text-align: right; padding: .2rem .5rem; border-bottom: 1px solid var(--line); }
th { font-weight: 500; color: var(--dim); } th:first-child, td:first-child { text-align: left; }
td { overflow-wrap: anywhere; } .wide { overflow-x: auto; }
"""
_WIDTH = 880
_CELLS = {
    "resolved": "--d",
    "held": "--c",
    "reserved": "--c",
    "ready": "--a",
    "written": "--e",
    "prepared": "--b",
    "kept": "--line",
    "corrupt": "--bad",
}
_CELLS_MAX = 1024
_SAVED = re.compile(r"(\d{20})-segment-(\d{12})(?:-offset-(\d{10}))?")


def page(now: sampling.Snapshot, past: Sequence[history.Sample] = ()) -> str:
    """Return the report as HTML. `past` contains the samples of earlier reports, oldest first."""
    return "\n".join(_lines(now, past)) + "\n"


def _lines(now: sampling.Snapshot, past: Sequence[history.Sample]) -> Iterator[str]:
    title = html.escape(output.printable(now.queue))
    yield "<!doctype html>"
    yield '<html lang="en"><head><meta charset="utf-8">'
    yield '<meta name="viewport" content="width=device-width, initial-scale=1">'
    yield f"<title>{title}</title><style>{_STYLE}</style></head><body>"
    yield f"<h1>{title}</h1>"
    when = output.utc_time(time.time())
    yield f'<p class="dim">mpqueue {html.escape(str(mpqueue.__version__))}, {when}</p>'
    if now.stats is None:
        yield f"<p hidden {history.attribute(now.uuid, past)}></p>"
        reason = now.error or sampling.NOT_LIVE
        yield f'<p class="bad">{html.escape(output.printable(reason))}</p></body></html>'
        return
    for alert in sampling.alerts(now.stats):
        yield f'<p class="bad">{html.escape(alert)}</p>'
    yield from _tiles(now.stats, now.dead_letters)
    sample = history.Sample(int(time.time()), now.stats.depth, now.stats.items_enqueued)
    yield from _depth_chart(now.uuid, [*past, sample][-history.SAMPLES_MAX :])
    yield from _item_states(now.stats)
    yield from _flushes(now.stats)
    yield from _segments(now)
    yield from _losses(Path(now.queue))
    yield from _members(now)
    yield from _all_statistics(now.stats)
    yield "</body></html>"


def _tiles(stats: mpqueue.Stats, dead_letters: int | None) -> Iterator[str]:
    age = stats.oldest_ready_age_seconds
    yield "<dl>"
    for name, value in (
        ("depth", f"{stats.depth:,}"),
        ("ready", f"{stats.ready_items:,}"),
        ("in flight", f"{stats.reserved_items:,}"),
        ("delayed", f"{stats.delayed_items:,}"),
        ("dead letters", sampling.format_count(dead_letters)),
        ("oldest item", human_time(age) if age else "-"),
        ("capacity used", f"{sizing.fraction_used(stats):.0%}"),
        ("unflushed items", f"{stats.unsynced_items:,}"),
        ("durability", stats.durability),
        ("disk usage", output.human_bytes(stats.disk_bytes)),
    ):
        yield f"<div><dt>{name}</dt><dd>{html.escape(value)}</dd></div>"
    yield "</dl>"


def _depth_chart(uuid: str, samples: Sequence[history.Sample]) -> Iterator[str]:
    since = time.strftime("%Y-%m-%d %H:%M", time.gmtime(samples[0].at))
    yield f"<h2>Depth since {since} UTC</h2>"
    kept, height = history.attribute(uuid, samples), 90
    if len(samples) == 1:
        text = "Run the same command periodically to chart the depth over time."
        yield f'<p class="dim" {kept}>{text}</p>'
        return
    peak = max(sample.depth for sample in samples)
    points = " ".join(f"{x:.1f},{y:.1f}" for x, y in history.line(samples, _WIDTH, height))
    seconds = max(1, samples[-1].at - samples[0].at)
    rate = (samples[-1].enqueued - samples[0].enqueued) / seconds
    yield f"<p>Peak depth: {peak:,}. Average items enqueued per second: {rate:,.1f}.</p>"
    yield f'<svg viewBox="0 -2 {_WIDTH} {height + 4}" role="img" aria-label="depth" {kept}>'
    yield f'<polygon points="0,{height} {points} {_WIDTH},{height}" fill="var(--b)"/>'
    yield f'<polyline points="{points}" fill="none" stroke="var(--a)" stroke-width="2"/></svg>'


def _item_states(stats: mpqueue.Stats) -> Iterator[str]:
    """Draw a stacked bar of all items ever enqueued, by their current state."""
    states = (
        ("acked", stats.items_acked, "--e"),
        ("skipped", stats.items_skipped, "--d"),
        ("lost or gaps", stats.lost_items + stats.claim_gaps, "--bad"),
        ("in flight", stats.reserved_items, "--c"),
        ("ready", stats.ready_items, "--a"),
        ("delayed", stats.delayed_items, "--b"),
    )
    parts = [(name, count, color) for name, count, color in states if count]
    total = sum(count for _, count, _ in parts)
    yield f"<h2>Items by state ({stats.items_enqueued:,} enqueued)</h2>"
    if not total:
        yield '<p class="dim">No items have been enqueued.</p>'
        return
    yield f'<svg viewBox="0 0 {_WIDTH} 28" role="img" aria-label="items by state">'
    at = 0.0
    for name, count, color in parts:
        width = _WIDTH * count / total
        yield (
            f'<rect x="{at:.2f}" width="{width:.2f}" height="28" fill="var({color})">'
            f"<title>{name}: {count:,}</title></rect>"
        )
        at += width
    yield "</svg>"
    yield _legend((f"{name} {count:,}", color) for name, count, color in parts)


def _flushes(stats: mpqueue.Stats) -> Iterator[str]:
    found = stats.sync_duration_seconds
    yield f"<h2>Flush latency ({found.count:,} recorded)</h2>"
    if not found.count:
        yield '<p class="dim">No flushes have been recorded.</p>'
        return
    p50, p99 = (_bound(sampling.quantile(found, fraction)) for fraction in (0.5, 0.99))
    yield f"<p>p50 {p50}, p99 {p99}, total {human_time(found.sum)}</p>"
    step, height, high = _WIDTH / len(found.counts), 120, max(found.counts)
    yield f'<svg viewBox="0 0 {_WIDTH} {height + 18}" role="img" aria-label="flush times">'
    for index, (bound, count) in enumerate(buckets(found)):
        bar = max(1.0, height * count / high) if count else 0.0
        yield (
            f'<rect x="{index * step + 2:.1f}" y="{height - bar:.1f}" width="{step - 4:.1f}" '
            f'height="{bar:.1f}" fill="var(--a)"><title>{_bound(bound)}: {count:,}</title></rect>'
        )
        if index % 2 == 0:
            middle = index * step + step / 2
            text = _bound(bound).removeprefix("&lt; ")
            yield f'<text x="{middle:.1f}" y="{height + 14}" text-anchor="middle">{text}</text>'
    yield f'<rect y="{height}" width="{_WIDTH}" height="1" fill="var(--line)"/></svg>'


def _segments(now: sampling.Snapshot) -> Iterator[str]:
    limit = int(now.options["max_segments"])
    free = max(0, limit - len(now.segments))
    yield f"<h2>Segment files ({len(now.segments)}; max_segments is {limit})</h2>"
    size, gap, row = 14, 3, 51
    shown = now.segments[:_CELLS_MAX]
    count = min(len(shown) + free, _CELLS_MAX)
    height = -(-count // row) * (size + gap)
    yield f'<svg viewBox="0 0 {_WIDTH} {height}" role="img" aria-label="segment files">'
    for index in range(count):
        x, y = index % row * (size + gap), index // row * (size + gap)
        box = f'<rect x="{x}" y="{y}" width="{size}" height="{size}" rx="2"'
        if index < len(shown):
            found = shown[index]
            state = sampling.SEGMENT_LABELS[found.state]
            text = f"{found.generation}: {state}, {output.human_bytes(found.bytes)}"
            yield f'{box} fill="var({_CELLS[found.state]})"><title>{text}</title></rect>'
        else:
            yield f'{box} fill="none" stroke="var(--line)"/>'
    yield "</svg>"
    states = {segment.state for segment in shown}
    yield _legend(
        (sampling.SEGMENT_LABELS[name], color) for name, color in _CELLS.items() if name in states
    )


def _losses(path: Path) -> Iterator[str]:
    """List the quarantined segment data in corrupt/, newest first. Other files are ignored."""
    try:
        files = sorted(os.scandir(path / "corrupt"), key=lambda file: file.name, reverse=True)
        found = [(_SAVED.fullmatch(file.name), file.stat().st_size) for file in files]
    except OSError:  # The directory does not exist or is not readable.
        return
    rows = [(match, size) for match, size in found if match is not None]
    if not rows:
        return
    yield f"<h2>Quarantined files: {len(rows)}</h2><table>"
    yield _row("time", "segment", "offset", "bytes", tag="th")
    for match, size in rows:
        offset = int(match[3]) if match[3] else "the whole file"
        yield _row(output.utc_time(int(match[1]) // 10**9), str(int(match[2])), offset, size)
    yield "</table>"


def _members(now: sampling.Snapshot) -> Iterator[str]:
    yield f"<h2>Members: {len(now.members)}</h2>"
    yield '<div class="wide"><table>'
    activity = ("put", "queue full", "waits", "flushes", "unflushed")
    yield _row("command", "pid", "role", "state", *activity, tag="th")
    for member in sorted(now.members, key=lambda m: (not m.alive, not m.consumer, m.incarnation)):
        yield _row(
            output.printable(member.command),
            str(member.pid),
            "consumer" if member.consumer else "producer",
            "alive" if member.alive else "dead",
            *(member.items_enqueued, member.full, member.waits, member.flushes),
            output.human_bytes(member.unsynced_bytes),
        )
    yield "</table></div>"


def _all_statistics(stats: mpqueue.Stats) -> Iterator[str]:
    yield "<h2>All statistics</h2><table>"
    for name, value in vars(stats).items():
        if not isinstance(value, mpqueue.Histogram):
            yield _row(name, value)
    yield "</table>"


def _row(*cells: object, tag: str = "td") -> str:
    texts = (f"{cell:,}" if type(cell) is int else html.escape(str(cell)) for cell in cells)
    return "<tr>" + "".join(f"<{tag}>{text}</{tag}>" for text in texts) + "</tr>"


def _legend(entries: Iterable[tuple[str, str]]) -> str:
    boxes = (
        f'<svg viewBox="0 0 10 10" style="display:inline;width:.7em" aria-hidden="true">'
        f'<rect width="10" height="10" rx="2" fill="var({color})"/></svg> {html.escape(text)}'
        for text, color in entries
    )
    return f'<p class="dim">{"&ensp; ".join(boxes)}</p>'


def _bound(seconds: float) -> str:
    return html.escape(sampling.format_bound(seconds))
