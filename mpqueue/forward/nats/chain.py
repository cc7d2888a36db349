"""Find gaps in the messages that the NATS sink has published to a subject.

Each message carries the offset of its predecessor in the `Mpq-After` header, which links the
messages into a chain. A message whose predecessor is missing reveals a gap. The sink offset is that
of the last message before the first gap. The items after a gap are resent, except those that
the subject still has (see `nats.inventory`). A nearly full stream can reject one message and accept
a later one, so batches shrink to a single message as the stream fills up.

Retention limits and readers also break the chain when they remove messages, although nothing is
lost. To keep such breaks from being mistaken for gaps, the first and last messages of a batch carry
the `Mpq-Whole` header, which states that every earlier message was stored. The sink sends each of
these two messages only after the server has confirmed all earlier ones. The receipt also helps to
tell removals from losses (see `nats.receipt`).

The `Mpq-After` header also has a lower bound for the predecessor's stream sequence number. This
shows where a removed message was stored. For example, if the bound is 20 and the predecessor is
gone, a NATS consumer that has reached only message 15 will never receive the predecessor.
"""

import bisect
import heapq
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from mpqueue._model.forwarding.ledger import Kind, Sent, offset_of
from mpqueue._model.offset import Offset

GAP_SEARCH_LIMIT = 8192
"""The maximum number of messages to read in a search for a gap. A batch must have fewer."""

_RANGES_MAX = 64  # `locate_removal()` examines at most this many removed ranges, to stay fast.


class Link(NamedTuple):
    """A stored message's place in the chain of messages that name their predecessors.

    `offset` is the (epoch, seq) of the message's item, and `after` is that of the item sent before
    it. `seq` is the message's stream sequence number.
    """

    after: Offset
    offset: Offset
    seq: int
    contiguous: bool = False  # Whether a header states that all earlier messages were stored.
    after_seq: int = 0  # A lower bound for the predecessor's stream sequence number.
    time: str = ""  # When the server stored the message. A republished copy has another time.
    message_id: str = ""

    def follows(self, offset: Offset) -> bool:
        """Return whether this message has the very next item after `offset`, and was not resent.

        A message has no `after_seq` if it was resent, or if it is the first one after a resend.
        """
        return self.after == offset and self.offset[1] == offset[1] + 1 and self.after_seq > 0

    def corrected(self, sent: Sent) -> Link:
        """Return this link with `after` set to the last item that was sent before this message.

        `sent` is `Source.sent`, which returns the ledger's entries for a range of items. The link
        changes only if the ledger lists a sent item between `after` and `offset`.

        For example, after item 5 is counted as lost, item 6 names item 4 as its predecessor, so the
        chain has no gap. If the queue's disk is then rolled back, the forwarder no longer knows
        that item 5 was lost. The ledger still lists item 5 as sent, so the corrected link reveals
        the gap again.
        """
        if self.after[1] + 1 == self.offset[1]:
            return self
        spans = sent(self.after[1], self.offset[1] - 1)
        skipped = (offset_of(span.last) for span in spans if span.kind == Kind.SENT)
        return self._replace(after=max(skipped, default=self.after))


NextLink = Callable[[int], Awaitable[Link | None]]
"""A function that returns the subject's first message at or after a sequence number."""


async def find_break(
    next_link: NextLink,
    tip: tuple[Offset, int],
    holes: Sequence[int] | None = None,
    until: Offset = (0, 0),
) -> tuple[Offset, int] | None:
    """Return the last message before the first gap after `tip`, or None if there is no gap.

    Each message names its predecessor, so a missing predecessor reveals a gap. A gap that resent
    messages have filled is ignored. `tip` and the result each identify a message by its queue
    offset and stream sequence number.

    If `holes` is given, it lists the start of each range of removed messages, in order, and only
    those places are searched. If `holes` is None, all messages are read, and a gap is also reported
    if they end before the offset `until`.
    """
    seq = tip[1]
    detached: list[Link] = []  # A heap of the messages whose predecessors have not been found.
    while len(detached) < GAP_SEARCH_LIMIT:
        if holes is not None and not detached:
            if (index := bisect.bisect(holes, seq)) == len(holes):
                break
            if before := await last_between(next_link, seq, holes[index]):
                tip, seq = max(tip, (before.offset, before.seq)), before.seq
        if (link := await next_link(seq + 1)) is None:
            break
        seq = link.seq
        heapq.heappush(detached, link)
        while detached and detached[0].after <= tip[0]:
            link = heapq.heappop(detached)
            tip = max(tip, (link.offset, link.seq))
    return tip if detached or (holes is None and tip[0] < until) else None


async def list_breaks(
    next_link: NextLink, holes: Sequence[int] | None, end: int, until: Offset
) -> list[tuple[Offset, Offset]]:
    """Return the ranges of offsets up to `until` for which the subject has no messages.

    A range (after, last) excludes `after` and includes `last`. `end` is the stream sequence number
    of the newest message. `holes` lists the start of each range of removed messages. Only the
    messages next to those ranges are read, which requires that the messages are stored in order. If
    `holes` is None, all messages are read.
    """
    covered: list[tuple[Offset, Offset]] = []
    seq = 0
    while seq < end and (first := await next_link(seq + 1)):
        last = first
        if holes is not None:
            index = bisect.bisect(holes, first.seq)
            hole = holes[index] if index < len(holes) else end + 1
            last = await last_between(next_link, first.seq, hole) or first
        continues = covered and covered[-1][1] == first.after
        covered.append((covered.pop()[0] if continues else first.after, last.offset))
        seq = last.seq
    breaks, tip = [], (0, 0)
    for after, offset in sorted([*covered, (until, until)]):
        if tip < min(after, until):
            breaks.append((tip, min(after, until)))
        tip = max(tip, offset)
    return breaks


async def locate_removal(next_link: NextLink, deleted: Sequence[int], known: int) -> int:
    """Return a lower bound for the sequence number of the subject's newest removed message.

    `deleted` has the sorted sequence numbers of the removed messages of all subjects. `known` is
    the result of an earlier call, or 0. It is returned if no newer removal is found.

    NATS does not report the subject of a removed message. The search therefore reads the subject's
    next message after each of the newest removed ranges, and checks whether its predecessor is
    gone. It also checks the next message after `known`, to detect a purge of the oldest messages.
    """
    ends = [seq for seq, later in pairwise([*deleted, 0]) if seq > known and later != seq + 1]
    for end in reversed([known, *ends[-_RANGES_MAX:]]):
        link = await next_link(end + 1)
        if link and 0 < link.after_seq < link.seq:
            before = await last_between(next_link, link.after_seq - 1, link.seq)
            if not before or before.offset < link.after:
                return max(known, before.seq + 1 if before else link.after_seq)
    return known


async def last_between(next_link: NextLink, after: int, before: int) -> Link | None:
    """Return the subject's last message strictly between two stream sequence numbers, or None."""
    found, low, high = None, after + 1, before
    while low < high:
        middle = (low + high) // 2
        link = await next_link(middle)
        if link is not None and link.seq < before:
            found, low = link, link.seq + 1
        else:
            high = middle
    return found


def end_of_chain(
    links: Mapping[Offset, Offset], contiguous: Offset, confirmed: Offset, intact: bool
) -> Offset:
    """Follow the subject's recent messages up to their first gap, and return the offset reached.

    The result is (0, 0) if no message is known to have all of its predecessors stored.

    Args:
        links: A map from each offset to that of its successor. See `Messages.recent_links()`.
        contiguous: The highest offset whose message has the `Mpq-Whole` header, or (0, 0).
        confirmed: The offset of the last confirmed message.
        intact: Whether that message still exists or was removed by normal retention.
    """
    # The oldest message in `links` names a predecessor that was not read. Assume that the
    # predecessor was stored only if the server confirmed it, or if it is too old to belong to the
    # last batch that was sent. The server can have stored only that batch incompletely.
    if (linked := confirmed in links.values()) or intact:
        contiguous = max(contiguous, confirmed)
    if not linked and links and (min(links) < confirmed or len(links) >= GAP_SEARCH_LIMIT):
        contiguous = max(contiguous, min(links))
    while contiguous in links:
        contiguous = links[contiguous]
    return contiguous
