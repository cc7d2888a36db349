"""Compare the sync and group policies with plain file writes and with other disk-based queues."""

from collections.abc import Sequence

import harness
import systems
from mpqueue._util import plural

FIRST_RATE = 3_000  # assumed items per second, used to size the first round


def _producers(options: harness.Options, producers: int) -> harness.Report:
    peers: list[systems.System] = [systems.SqliteAckQueue(), systems.LiteQueue()]
    if producers == 1:
        peers.append(systems.BareFile())
    contenders = harness.available(systems.Mpqueue("sync"), systems.Mpqueue("group"), *peers)
    report = harness.Report(
        f"{plural.count(producers, 'producer')}, put of 100 bytes, durable when the call returns",
        harness.interleave(contenders, options, producers=producers, consumers=0),
    )
    report.ratio(
        f"group-to-sync/{producers}",
        f"group relative to sync, {plural.count(producers, 'producer')} each",
        "mpqueue group",
        "mpqueue sync",
    )
    return report


def _group_scaling(options: harness.Options) -> harness.Report:
    """Compare group commit by 16 producers with the sync policy and one producer.

    This cannot use `harness.interleave()`, which gives every system the same number of producers.
    """
    many, one = harness.Row("group, 16 producers", []), harness.Row("sync, 1 producer", [])
    for _ in range(options.rounds):
        for row, policy, producers in (many, "group", 16), (one, "sync", 1):
            items = int(options.seconds * (row.rates[-1] if row.rates else FIRST_RATE)) + producers
            system = systems.Mpqueue(policy)
            row.rates.append(harness.run_once(system, producers, 0, items, options.directory))
    report = harness.Report("group with many producers relative to sync with 1", [many, one])
    report.ratio("group-16-to-sync-1", f"{many.name} relative to {one.name}", many.name, one.name)
    return report


def _cycle(options: harness.Options) -> harness.Report:
    contenders = harness.available(
        systems.Mpqueue("sync"),
        systems.Mpqueue("group"),
        systems.SqliteAckQueue(),
        systems.LiteQueue(),
        systems.BareFile(),
    )
    report = harness.Report(
        "One process, durable put + reserve + ack of 100 bytes",
        harness.interleave(contenders, options, producers=0, consumers=0),
    )
    for policy in ("group", "sync"):
        report.ratio(
            f"cycle/{policy}",
            f"{policy} relative to persist-queue put + get + ack",
            f"mpqueue {policy}",
            "persist-queue SQLiteAckQueue",
        )
    return report


def measure(options: harness.Options) -> Sequence[harness.Report]:
    """Measure durable puts, the scaling of group commit, and the put-reserve-ack cycle."""
    reports = [_producers(options, producers) for producers in (1, 8)]
    return [*reports, _group_scaling(options), _cycle(options)]


if __name__ == "__main__":
    harness.main(__doc__, measure)
