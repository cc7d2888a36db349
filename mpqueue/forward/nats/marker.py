"""Detect that a snapshot was restored into a running NATS server.

Before NATS 2.15, a restore may change neither the server's id nor the stream's creation time. If
other publishers then reuse the lost sequence numbers and a reader purges the stream, the lost
messages appear to have been consumed.

The restore marker is an idle consumer that the server keeps only in memory. Snapshots omit it, and
a stream must be deleted before it is restored, so the marker never survives a restore. The sink
appends the marker's creation time to the server's id, and so treats a restore like a restart. All
queues share one marker, which exists before they send anything.
"""

from __future__ import annotations

import re
from typing import Any

NAME = "mpqueue-restore-marker"
UNVERIFIED = "whether the stream was restored from a snapshot"

# The oldest version that was tested to give a restored stream a new creation time.
_REVEALS_RESTORES = (2, 15)


def is_needed(settings: Any, subject: str, version: tuple[int, ...]) -> bool:
    """Return whether a stream on a single server needs the marker.

    An extra consumer would interfere with any retention policy other than `limits`. Such a stream
    requires --allow-weak if it has other subjects.
    """
    shared = settings["subjects"] != [subject]
    return shared and settings["retention"] == "limits" and version < _REVEALS_RESTORES


def config_for(settings: Any) -> dict[str, Any]:
    """Return the marker's configuration. If possible, its filter matches no queue's messages."""
    unused = (re.sub("[*>]", "_", each) for each in settings["subjects"] if {*"*>"} & {*each})
    return {
        "durable_name": NAME,
        "description": "Lets mpqueue detect a restore of this stream. Do not delete it.",
        "filter_subject": next(unused, ""),
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "mem_storage": True,
    }
