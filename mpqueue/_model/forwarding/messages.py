"""The messages for the refusals and losses that `reconciliation` decides on.

`mpqueue logd` also reports its losses with these messages. The messages that logd can print must
not mention a sink or a forwarder, because logd's users have configured neither.
"""

import enum
from typing import NamedTuple

from mpqueue._model.forwarding.ledger import Change
from mpqueue._util.plural import count

_UNKNOWN_OFFSET = (
    "Either another writer has moved the sink offset (a copy of this queue, an XADD to the Redis "
    "stream, or an edit of mpq_source in PostgreSQL), or this queue is an old copy or has lost its "
    "`forward` file"
)
START_OVER = (
    "To continue, choose another --name, or another file for a file sink. Also pass --acked resend "
    "to include the acked items, or --acked skip to send only the queued items"
)
_CHOOSE = (
    "{problem}. Pass --acked resend to send the acked items again, or --acked skip to send only "
    "the queued items. With resend, an item counts as lost if the queue no longer stores it"
)
_NO_LEDGER = (
    "the `forward` file was deleted or is corrupt or outdated, so the items that were sent under a "
    "former name or before a restore, if any, can no longer be checked"
)
_UNRECORDED = (
    "the queue has acked items that the sink lacks, and it is unknown whether they were forwarded "
    "(this is the first run, or the `forward` file was deleted or is corrupt)"
)
_GONE = "items that were sent under the former name {} are gone"
_GONE_REMEDY = (
    "{problem}. To send them again, run the forwarder with that --name, or pass --acked resend "
    "with a new --name. If you deleted all of them on purpose, pass --acked skip. With the "
    "current name, --acked resend only counts them as lost, because they cannot be inserted before "
    "the items that the sink already has under the current name"
)

UNREADABLE = "no items can be read under the former name {}"
UNWATCHED = "the items that could not be resent cannot be checked (name {}, UUID {})"
WATCHED = "this error concerns the items that were sent earlier under the name {} and the UUID {}"
FORMER_NAME = "this error concerns the former name {}"
ABANDON_NAME = (
    "this error concerns the former name {}; if the items under that name are no longer needed, "
    "you can instead pass --acked skip to stop checking them"
)
BEFORE_RENAMING = (
    "this error concerns the former name {}, and the preceding advice applies only to a run with "
    "--name {}. Either follow that advice first and then change the name, or pass --acked resend "
    "to change the name now"
)
NOT_ANSWERED = (
    "This run did not apply --acked skip to this possible loss. Either no earlier run had reported "
    "it, or its extent has changed since it was reported"
)
EXTENT_SEPARATOR = "; specifically, "
ALSO_SKIPPED = "In the next run, --acked skip also dismisses this problem"

_RETAIN = "set the queue's retain option so that it keeps acked items for this purpose"
_NOT_RETAINED = (
    "the queue no longer stores the items although retain is {:g} seconds; raise retain if they "
    "were acked longer ago, and check that max_segments and the disk have room for acked items. "
    "If the queue was rolled back to a snapshot, it lacks the items that were put between the "
    "snapshot and the rollback"
)
_NOT_IN_BACKUP = (
    "this queue was restored from a backup, which omits acked items even if retain is set; the "
    "original queue may still have them"
)
_ROLLED_BACK = "the loss was found before the queue was rolled back to a snapshot"
_RECOUNTED = (
    "the sink had these items under a former name or UUID of the queue, but may no longer have "
    "them there. The queue cannot resend them: either an earlier run counted them as lost, or they "
    "were put after the backup or snapshot from which the queue was restored"
)
_OVERTAKEN = (
    "the items cannot be inserted before the sink's later items; if the queue retains them, pass "
    "--acked resend with another --name to send them again"
)
_RESEND = (
    "if the snapshot retains the items, pass --acked resend with another --name to send them again"
)


class Doubt(enum.Enum):
    """A kind of possible loss that a sink reports. Each value is the template for its summary.

    The summary is one line of text. The state file identifies a possible loss by a hash of that
    line, and the forwarder prints the line when --acked lets it continue despite the loss. One
    `--acked skip` dismisses all reports with the same summary, so independent checks must use
    different members of this enum. A sink can also say how much may be lost, as in "the stream
    lacks at least 3 items". That text, the *extent*, is appended to the summary.
    """

    UNREAD = "the sink may have lost items that were not read (name {}, UUID {})"
    INCOMPLETE = "the sink may be an incomplete copy (name {}, UUID {})"
    REPLICAS = "replicas other than the leader may lack items (name {}, UUID {})"
    # The sink offset does not cover these items, so it does not limit their number.
    NEWEST = "the sink may have lost the newest items from after the backup (name {}, UUID {})"
    # This loss can affect every UUID and name of the queue, as after the truncation of a table.
    STORAGE = "the sink may have lost items that were not read"
    FORMER_PRIMARY = "the server may be a former primary"

    def summary(self, name: str, uuid: str, extent: str = "") -> str:
        """Return the one-line summary of this possible loss, for a queue's name and UUID.

        `extent` is an optional phrase from the sink that says how much may be lost.
        """
        return self.value.format(name, uuid) + (extent and f"{EXTENT_SEPARATOR}{extent}")


class Reason(enum.Enum):
    """A reason to refuse a sink. Each value is a pair of templates: (summary, error message).

    The state file identifies a refusal by a hash of its summary. The forwarder also shows the
    summary if --acked lets it continue despite that reason.
    """

    LATER_EPOCH = (
        "",
        f"the sink has item {{}}:{{}}, which is from a later epoch. {_UNKNOWN_OFFSET}. "
        + START_OVER,
    )
    BEYOND_NEWEST = (
        "",
        "the sink has item {}:{}, which is beyond the newest item of this queue. "
        f"{_UNKNOWN_OFFSET}. {START_OVER}",
    )
    NEVER_SENT = (
        "",
        "the sink has item {}:{}, but this queue never sent that item. "
        f"{_UNKNOWN_OFFSET}. The items stay queued. {START_OVER}",
    )
    REUSED = (
        "",
        "the sink has item {}:{}, but this queue was restored to an earlier state and gives its "
        "new items lower sequence numbers, so their loss could go unnoticed. " + START_OVER,
    )
    FOREIGN = (
        "the sink has an item that this queue has no record of sending",
        "the sink has item {}:{}, but this queue has no record of sending it. Either the queue was "
        "rolled back to a snapshot, or a copy of this queue has used the sink. Both can hide a "
        "loss. Pass --acked resend and use another --name (for a file sink, another file). If the "
        "sink received every item before that one, or a failover has brought back items that were "
        "already counted as lost, pass --acked skip instead",
    )
    DIVERGED = (
        "the sink has returned to a state from before a reboot of the queue's machine",
        "{problem}. If the queue's disk was rolled back to a snapshot at that reboot, the sink may "
        "lack up to {} although it has later ones. In that case, pass --acked resend and use "
        "another --name (for a file sink, another file). If the disk was not rolled back, pass "
        "--acked skip, which still resends or counts the items after the sink's last one",
    )
    UNUSED = (
        "the {} has changed, and the sink has no items from this queue, so it is either a new sink "
        "or one that has lost them",
        _CHOOSE,
    )
    RENAMED_AFTER_LOSS = (
        "",
        "the name has changed, and the sink has lost up to {} that it had under a former name. "
        "Pass --acked skip to resend only the lost items under the new name, or --acked resend to "
        "resend every acked item. In both cases, an item that must be resent is counted as lost if "
        "the queue no longer stores it",
    )
    GONE = _GONE, _GONE_REMEDY
    GONE_BEFORE_RESTORE = f"{_GONE} (they were sent before the queue was restored)", _GONE_REMEDY
    UNRECORDED = _UNRECORDED, _CHOOSE
    PARTLY_UNRECORDED = f"{_UNRECORDED}. In addition, {_NO_LEDGER}", _CHOOSE
    NO_LEDGER = (
        _NO_LEDGER,
        "{problem}. If the sink has lost no acked items, pass --acked skip. Otherwise, pass "
        "--acked resend and use another --name (for a file sink, another file)",
    )
    RESTORED = (
        "the queue was restored from a backup, so it does not know whether the original queue "
        "later found that the sink had lost acked items, or may have lost them",
        "{problem}. If the original's forwarder neither counted a loss nor stopped with exit "
        "status 7 after the backup, add --trust-backup. Otherwise, pass --acked resend to send the "
        "acked items again. An item then counts as lost if the queue no longer stores it",
    )
    HIDDEN = (
        "the previous sink lacked up to {}",
        "{problem}, which this sink may never have received. To send them again, forward to the "
        "previous sink first, or pass --acked resend with a new --name. If this sink already has "
        "them, pass --acked skip. They cannot be inserted before this sink's later items, so with "
        "the current name, --acked resend only counts them as lost",
    )


class Problem(NamedTuple):
    """A reason to refuse a sink, and the values to insert into its summary and error message."""

    reason: Reason
    values: tuple[object, ...] = ()

    @classmethod
    def counting(cls, reason: Reason, items: int) -> Problem:
        """Return a `Problem` whose templates receive a phrase such as "3 acked items"."""
        return cls(reason, (count(items, "acked item"),))

    @property
    def summary(self) -> str:
        return self.reason.value[0].format(*self.values)

    @property
    def message(self) -> str:
        return self.reason.value[1].format(*self.values, problem=self.summary)


class Report(NamedTuple):
    """The facts that determine the wording of the warning about lost records."""

    exact: bool = True  # Whether the count in the next warning is exact, and not an upper bound.
    # Whether `State.unreported`, the number of lost records that the forwarder reports on exit, is
    # exact and not an upper bound.
    total_exact: bool = True
    # Whether records are being resent only because the sink suspected a loss and the operator
    # passed --acked resend. The sink may in fact still have those records.
    by_choice: bool = False
    new_sink: bool = False  # Whether the sink's address or the queue's name has changed.
    # Whether the previous sink lacked some records, and the operator passed --acked skip so that
    # they are not sent to the new sink either.
    skips: bool = False
    rejected: int = 0  # The number of resent records that the sink rejected on this connection.
    advice: str = _RETAIN  # The remedy that the next warning recommends.

    def counting(self, change: Change) -> Report:
        """Return a copy that reports losses as upper bounds if `change.exact` is false.

        `change` is a ledger edit that resends records or counts them as lost. If it does neither,
        the copy is unchanged.
        """
        # If `change.exact` is false, the sink may never have had some of these records. Report the
        # next loss as an upper bound even if this change only resends them, because a resent record
        # that the sink rejects is counted as lost.
        exact = self.exact and (change.exact or not (change.lost or change.spans))
        return self._replace(exact=exact).bounded(exact or not change.lost)

    def bounded(self, exact: bool) -> Report:
        """Return a copy with `total_exact` cleared if `exact` is false.

        The total of lost records is then reported as an upper bound.
        """
        return self._replace(total_exact=self.total_exact and exact)

    def restored(self) -> Report:
        """Return a copy with the advice for lost records that were sent before a backup was made.

        The default advice is to set `retain`. That would not help a restored queue, because a
        backup omits acked items.
        """
        return self._replace(advice=_NOT_IN_BACKUP) if self.advice == _RETAIN else self

    def rolled_back(self, is_logd: bool) -> Report:
        """Return a copy whose advice says that the loss predates a rollback of the queue.

        An earlier run counted the loss, but the queue was then rolled back to a snapshot from
        before that run. Except for logd, the advice also explains how to resend the items.
        """
        return self._replace(advice=_ROLLED_BACK if is_logd else f"{_ROLLED_BACK}; {_RESEND}")

    def overtaken(self) -> Report:
        """Return a copy whose advice is to resend the missing records under another --name.

        This applies if the sink has later records, because a sink accepts records only in order.
        """
        return self._replace(advice=_OVERTAKEN)

    def recounted(self) -> Report:
        """Return a copy of this report whose advice says that some records are counted twice.

        An earlier run counted them as lost while the sink had them under a former name or UUID.
        """
        return self._replace(advice=_RECOUNTED)

    def warned(self) -> Report:
        """Return a copy with `exact`, `skips` and `advice` reset to their defaults.

        These three fields apply to a single warning about lost records. Call this method after
        logging that warning, so that they do not affect the next one.
        """
        return self._replace(exact=True, skips=False, advice=_RETAIN)

    def describe(self, lost: int, exact: bool, resendable: int, strict: bool, retain: float) -> str:
        """Return the message for `lost` records that cannot be resent.

        `exact` is false if `lost` is only an upper bound. `resendable` is the number of other
        missing records, which can still be resent. `strict` is the option --strict, and `retain` is
        the queue's option of that name.
        """
        if self.skips:
            return f"--acked skip loses at most {count(lost, 'item')} that the previous sink lacked"
        advice = _NOT_RETAINED.format(retain) if self.advice == _RETAIN and retain else self.advice
        if rejected := min(lost, self.rejected):
            remedy = (
                "change the sink's constraint or limit, and run the forwarder again"
                if strict
                else "use --strict to stop before a rejected item is counted as lost"
            )
            others = f". For the other items: {advice}" if lost > rejected else ""
            advice = f"the sink rejected {rejected} of the lost items; {remedy}{others}"
        if resendable:
            advice = (
                f"the other {resendable} of the {lost + resendable} missing items can still be "
                f"resent by a run without --strict; {advice}"
            )
        state = "missing" if self.new_sink else "lost"
        loss = f"{count(lost, 'item', 'were')} {state} and could not be written again"
        return f"{loss if exact else at_most(loss)}; {advice}"


def at_most(loss: str) -> str:
    """Mark a phrase that begins with a number of lost items as an upper bound."""
    return f"at most {loss} (the exact number is unknown)"
