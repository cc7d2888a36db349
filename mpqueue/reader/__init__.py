"""Read-only access to the files of a queue, implemented independently of the C core.

The reader opens every file read-only, takes no lock and does not register as a member. It works on
read-only media and on queues that other processes are using. The snapshot of a queue in use may be
a few operations old.

`inspect` returns items and statistics. `verify` checks all unresolved data for corruption.
"""

from mpqueue.reader.control import Control, Member
from mpqueue.reader.files import Cursor, Finding, Meta
from mpqueue.reader.inspect import Counts, Inspection, QueueRecord, inspect
from mpqueue.reader.verify import Report, SegmentCount, verify

__all__ = [
    "Control",
    "Counts",
    "Cursor",
    "Finding",
    "Inspection",
    "Member",
    "Meta",
    "QueueRecord",
    "Report",
    "SegmentCount",
    "inspect",
    "verify",
]
