"""Detect that a stream was restored while its NATS server kept running.

An operator can restore a snapshot, or disable JetStream with a configuration reload and replace its
files. Both discard the messages that were stored after the backup. The server's id and the stream's
creation time can stay the same, so they do not reveal the restore. If other publishers then reuse
the lost sequence numbers and a reader purges the stream, the lost messages appear to be consumed.

To detect a restore, the sink creates the *restore marker*, an idle NATS consumer that the server
keeps only in memory. Backups omit it, and a stream must be closed before it is restored, so the
marker never survives a restore. The sink appends the marker's creation time to the server's id. A
new marker therefore changes that id, and the sink checks the stream as it does after a restart. All
queues that use the stream share one marker, which is created before they send any message.
"""

import re
from typing import Any

NAME = "mpqueue-restore-marker"
UNVERIFIED = "whether the stream was restored from a snapshot"

# The oldest version that was tested to accept a filter that matches none of the stream's subjects.
_ACCEPTS_ANY_FILTER = (2, 15)


def is_needed(settings: Any, subject: str) -> bool:
    """Return whether a stream on a single server needs the marker.

    The marker is needed if the stream also accepts subjects other than `subject`. An extra consumer
    would interfere with `workqueue` or `interest` retention, so a stream with either policy gets no
    marker, and requires --allow-weak instead.
    """
    shared = settings["subjects"] != [subject]
    return bool(shared and settings["retention"] == "limits")


def config_for(settings: Any, version: tuple[int, ...]) -> dict[str, Any]:
    """Return the marker's configuration. If possible, its filter matches no queue's messages.

    The marker never acks. If the stream's retention were later changed to `interest`, a message
    that matches the marker's filter would therefore never be removed.
    """
    unused = (re.sub("[*>]", "_", each) for each in settings["subjects"] if {*"*>"} & {*each})
    return {
        "durable_name": NAME,
        "description": "Lets mpqueue detect a restore of this stream. Do not delete it.",
        "filter_subject": next(unused, NAME if version >= _ACCEPTS_ANY_FILTER else ""),
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "max_ack_pending": 1,  # NATS refuses to lower consumer_limits below this value.
        "mem_storage": True,
    }
