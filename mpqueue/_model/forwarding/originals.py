"""Account for the records that a queue sent after the backup from which this queue was restored.

The queue that was backed up is called the *original*. The restored queue's ledger does not list the
original's later records, so they cannot be resent, and the sink may have the only copies. The first
successful connection after the restore creates a `Watch` for them, which later connections check.

I1  A record that any run has seen in the sink stays accounted for, even if that run fails.
I2  If the sink may have lost the original's records, and the operator passes --acked resend, the
    later records count as lost. The sink's content after the loss must not become the baseline.
"""

from collections.abc import Callable, Iterable
from itertools import product

from mpqueue._model.forwarding.bases import Bases, Watch, checked
from mpqueue._model.forwarding.forward_file import State
from mpqueue._model.forwarding.ledger import Position, Span, count_possible, offset_of, position_of
from mpqueue._model.forwarding.messages import Doubt

Checked = tuple[Watch, Position | None]
"""A `Watch`, and the position up to which the sink has its records."""


class Originals:
    """The evidence that one probe of the sink gathers about the original's later records.

    Args:
        before: The state file's header. If its queue was not just restored, there is no evidence.
        state: The same header, adapted to this run's sink, name and UUID.
        confirmed: The position of the last record that the state file lists as confirmed.
        ancestors: The UUID and last epoch of each queue from which this one descends.
    """

    def __init__(
        self, before: State, state: State, confirmed: Position, ancestors: Iterable[tuple[str, int]]
    ) -> None:
        self._before, self._state, self._after = before, state, confirmed
        is_new = before.origin < state.origin
        self._epochs = {uuid: end for uuid, end in ancestors if is_new and end >= before.origin}
        names = dict.fromkeys(filter(None, (before.name, state.name)))
        self.places = list(product(self._epochs, names))
        """Each pair of a UUID and a name under which the original may have sent records."""
        self._known: dict[tuple[str, str], Watch] = {}
        self._seen: set[tuple[str, str]] = set()  # The places where this probe has found records.
        self._lost: set[tuple[str, str]] = set()

    @property
    def early_place(self) -> tuple[str, str] | None:
        """The UUID and name of the backup's receipt, if it applies but no record was confirmed."""
        return None if self._after or not self._before.receipt else self._receipt_place

    @property
    def _receipt_place(self) -> tuple[str, str] | None:
        """The UUID and name of the backup's receipt, or None if it describes another sink."""
        place = next(iter(self._epochs), ""), self._before.name
        is_same_sink = self._before.sink == self._state.sink or place in self._seen
        return place if is_same_sink and place in self.places else None

    def note_last(self, uuid: str, name: str, last: Position) -> None:
        """Note that the sink has had the original's records up to the position `last`."""
        if last > self._after:
            self._seen.add((uuid, name))
            self._extend(uuid, name, last, self._state.sink)

    def note_doubt(
        self, uuid: str, name: str, doubt: Doubt, records: int, choice: str | None
    ) -> None:
        """Note that the sink may have lost records under `uuid` and `name`.

        `choice` is the value of --acked that answers the report, or None. `records` is an upper
        bound on the records that the sink has stored since the backup. It is needed if the loss has
        erased or lowered the sink offset.
        """
        if (place := (uuid, name)) not in self.places or choice == "skip":
            return
        if choice == "resend":
            self._lost.add(place)
        # Do not save the estimate of a `Doubt.NEWEST` that --acked skip may still dismiss.
        if records and (choice if doubt is Doubt.NEWEST else place not in self._seen):
            start = self._after
            if doubt is Doubt.NEWEST and (known := self._known.get(place)):
                # The estimate cannot be counted from `_after` if the records have a later epoch.
                start = start if start + records > known.until else known.until
            self._extend(uuid, name, start + records, self._state.sink)

    def absorb(self, watches: Iterable[Watch]) -> list[Watch]:
        """Take over the watches that an earlier run has saved (I1), and return the other ones."""
        others = []
        for watch in watches:
            is_later = watch.shared_until and watch.after == self._after
            if is_later and (watch.uuid, watch.name) in self.places:
                self._extend(watch.uuid, watch.name, watch.until, watch.sink)
            else:
                others.append(watch)
        return others

    def added_to(self, saved: list[Watch], header: State) -> list[Watch]:
        """Return the watches to save, given the state file's current watches and header."""
        if header.origin >= self._state.origin:  # The connection has succeeded since the probe.
            return saved
        return [*self.absorb(saved), *self._known.values()]

    def check(self, bases: Bases, examine: Callable[[Watch], Checked]) -> list[Checked]:
        """Check the later records with `examine`, after the ranges in `bases` have been checked."""
        before, results = self._before, list[Checked]()
        examined = {(base.uuid, base.name or self._state.name) for base in checked(bases)}
        # The backup's receipt reveals a loss that happened before this run. It belongs to the
        # original's UUID and name. If `bases` has those, the sink has already evaluated it.
        owner = self._receipt_place if self._after else None
        for watch in self._known.values():
            if (place := (watch.uuid, watch.name)) in self._lost:
                results.append((watch, 0))
            elif place == owner and place not in examined:
                results.append(examine(watch._replace(receipt=before.receipt)))
            else:
                results.append(examine(watch))
        return results

    def _extend(self, uuid: str, name: str, last: Position, sink: str) -> None:
        """Make the watch for `uuid` and `name` cover the records that `sink` had up to `last`."""
        if (known := self._known.get((uuid, name))) is None or known.until < last:
            watch = watch_original(self._after, last, self._epochs[uuid], sink, uuid, name)
            self._known[uuid, name] = watch


def watch_original(
    after: Position, last: Position, last_epoch: int, sink: str, uuid: str, name: str
) -> Watch:
    """Return a `Watch` for the records that a queue sent after the backup of it was taken.

    The backup had confirmed the records up to `after`, and its epoch was `last_epoch`. `last` is
    the position of the sink's last record under the original queue's `uuid` and `name`.
    """
    records = count_possible(Span(after + 1, last, offset_of(last)[1]).clip(after, last))
    return Watch(after, last, records, sink, uuid, name, 0, position_of((last_epoch + 1, 0)))
