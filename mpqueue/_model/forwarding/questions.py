"""Decide which possible losses the option --acked answers.

A question is a possible loss that stops the forwarder until the operator answers it with `--acked
resend` or `--acked skip`. "resend" answers every question, because the items are then sent again or
counted as lost. "skip" can hide a loss, so its scope is limited:

I1  "skip" answers the questions that earlier runs have reported for this address and name since the
    last successful connection. `StateFile.questions` lists them.
I2  If the address or name has changed, "skip" also means that the new destination does not need the
    acked items. If neither has changed and no earlier run has reported a question, "skip" answers
    the first question of this run.
I3  In a run that switches to an unused name, "skip" never dismisses a loss that the sink reports.
I4  If the ledger is missing, every error that asks for --acked also mentions the missing ledger, so
    that one "skip" can answer both questions.
I5  A sink can describe the extent of a loss, such as "at least 3 items". If a later run reports
    another extent, that is a new question, which "skip" does not answer yet.

A sink can report a possible loss (a `Doubt`) while it is being opened, and needs the
operator's answer at once. `Questions.ask_for_sink()` decides on that answer.
"""

from typing import NamedTuple

from mpqueue._model.forwarding.forward_file import ALL_NAMES, join_scopes, scope_of
from mpqueue._model.forwarding.messages import EXTENT_SEPARATOR, Doubt, Problem, Reason
from mpqueue._native import xxh64


class Questions(NamedTuple):
    """The value of --acked, and the facts that determine which possible losses it applies to.

    Each possible loss is called a question, and is identified by a one-line summary.
    """

    # The value of --acked. It is None if the option was not passed. It also becomes None once the
    # run has connected successfully, because the option does not apply to reconnections.
    acked: str | None = None
    # This run's destination, as the pair (hash of the sink's address, queue's name in the sink).
    target: tuple[str, str] = ("", "")
    # The hashes of the questions that "skip" answers, or None if it answers all of them. It is None
    # for logd, which has no --acked option. logd counts lost lines itself, and therefore always
    # uses "skip".
    skippable: frozenset[int] | None = frozenset()
    # Whether the sink's address or the queue's --name has changed since items were last sent.
    switching: bool = False
    # Whether the sink's address is unchanged, but the queue has a new --name under which the sink
    # has no items.
    renaming: bool = False
    # Nonzero if the sink has reported a possible loss. The value is `scope_of(uuid, name)` for the
    # affected UUID and name of the queue, or ALL_NAMES if several may be affected.
    doubt: int = 0

    def hash_of(self, summary: str) -> int:
        """Return the hash under which the state file records a question."""
        return xxh64(" ".join([*self.target, summary]).encode())

    def hashes_for(self, summary: str) -> frozenset[int]:
        """Return the hashes to save in the state file when the question `summary` is reported.

        They are the hashes of `summary` with and without its extent (the description of which items
        may be lost). "skip" must answer both forms. In a later run, the sink may be unable to tell
        which items were affected, and it then repeats its question without the extent.
        """
        return frozenset(map(self.hash_of, (summary, summary.partition(EXTENT_SEPARATOR)[0])))

    def answer(self, summary: str) -> str | None:
        """Return the value of --acked if it answers the question `summary`, or else None.

        "skip" answers only the questions in `skippable`. Unlike `ask()`, this method makes no
        exception for the first question of a run.
        """
        allowed = self.skippable is None or self.hash_of(summary) in self.skippable
        return self.acked if allowed or self.acked != "skip" else None

    def ask(self, summary: str) -> tuple[Questions, str | None]:
        """Return an updated copy of this object, and the --acked value that answers a question.

        The value is None if --acked does not apply. "resend" answers every question. "skip"
        answers:

        - The questions that earlier runs have reported.
        - The first question of this run, if earlier runs have reported none and the address and
          name are unchanged. The copy remembers which question that was.
        """
        asked = self._reserving(summary) if self.acked == "skip" and not self.switching else self
        return asked, asked.answer(summary)

    def ask_for_sink(
        self, doubt: Doubt, uuid: str, name: str, has_ledger: bool, extent: str = ""
    ) -> tuple[Questions, str | None]:
        """Return an updated copy of this object, and the --acked value for a sink's report.

        The sink has reported that it may have lost records that were sent under the queue's `uuid`
        and `name`. The returned value is None if --acked does not apply to that loss. The rules of
        `ask()` apply, with two exceptions. "skip" does not apply if `renaming` is true. If the
        ledger is missing, "skip" applies only to a loss that an earlier run has reported. The copy
        records the possible loss in its `doubt` field, except for `Doubt.FORMER_PRIMARY`.

        `has_ledger` is false if the ledger is missing or incomplete. `extent` describes which items
        may be lost, if the sink knows that (I5).
        """
        summary = doubt.summary(name, uuid, extent)
        # The server may be a former primary that missed the writes after a failover. Require
        # --acked, but do not set the field `self.doubt`, which marks a loss of unknown size. The
        # server's offset shows exactly which records the server lacks.
        if doubt is Doubt.FORMER_PRIMARY:
            return self.ask(summary)
        scope = ALL_NAMES if doubt is Doubt.STORAGE else scope_of(uuid, name)
        asked = self._replace(doubt=join_scopes(self.doubt, scope))
        # The operator may have passed "skip" only to avoid resending the acked items under the new
        # name. It must therefore not also dismiss a loss that the sink reports (I3).
        if self.renaming and self.acked == "skip":
            return asked, None
        if not has_ledger:
            # There are two questions: the ledger is missing, and the sink reports a loss. If
            # earlier runs have reported nothing, "skip" may answer only one question. Use it for
            # the missing ledger, so that the run stops and shows the loss to the operator.
            asked = asked._reserving(Problem(Reason.NO_LEDGER).summary)
        return asked.ask(summary)

    def _reserving(self, summary: str) -> Questions:
        """Return a copy that lets --acked skip answer the question `summary`.

        This happens only if `skippable` is empty. Otherwise, return this object unchanged.
        """
        first = self.skippable == frozenset()
        return self._replace(skippable=self.hashes_for(summary)) if first else self
