"""Handle the failure of some or all of the servers that a URL lists, in one way for every broker.

Both `combine()` and `Reporter` identify a server by its address, in the form HOST:PORT.
"""

from collections.abc import Callable, Mapping

from mpqueue.forward.redaction import Redactor, secrets_in
from mpqueue.forward.sink import LoginFailed, SinkError, SinkRefused, SinkUnavailable
from mpqueue.forward.url import conceal, is_ambiguous


def combine(failures: Mapping[str, SinkError], summary: str, logged_in: bool) -> SinkError:
    """Return the error to raise when no server can be used.

    `logged_in` is true if the sink has connected before. A refusal, such as a rejected login, is
    then retried while another server is unavailable, because that server may accept the login when
    it returns. Otherwise, a refusal is permanent, so that a wrong password is reported at once.

    If no server has refused the connection, the message begins with `summary`.
    """
    refusals = [each for each in failures.values() if isinstance(each, SinkRefused)]
    if refusals:
        if len(refusals) == len(failures):
            return refusals[0]
        summary = "some servers reject the forwarder, and the others are unavailable"
    # Sort the servers, because the forwarder repeats its warning whenever the message changes.
    addresses: dict[str, list[str]] = {}
    for address in sorted(failures):
        addresses.setdefault(str(failures[address]), []).append(address)
    causes = "; ".join(f"{', '.join(each)}: {cause}" for cause, each in addresses.items())
    kind = type(refusals[0]) if refusals and not logged_in else SinkUnavailable
    return kind(f"{summary} ({causes})" if causes else summary)


class Reporter:
    """Reports the servers in a sink's URL that a check of the sink could not query."""

    def __init__(self, url: str, name: str, warn: Callable[[str], object]) -> None:
        """`name` is the sink's name, with which each warning begins."""
        self._url, self._name, self._warn = url, name, warn
        # `open_sink()` removes secrets from errors and warnings, but not from `Sink.unverified`.
        self._redactor = Redactor(secrets_in(url))
        self._warned: set[str] = set()

    def describe(self, question: str, address: str, error: SinkError | None) -> str:
        """Return the phrase "whether ADDRESS `question`, because ..." for `Sink.unverified`.

        `error` is None if the server has not answered yet. If the server has refused the request,
        also warn once. Unlike an outage, a refusal lasts until an operator corrects it.
        """
        server = "a listed server" if is_ambiguous(self._url) else self._redactor.redact(address)
        if error is None:
            cause = "did not answer"
        elif isinstance(error, SinkRefused):
            cause = f"rejected the {'login' if isinstance(error, LoginFailed) else 'request'}"
        else:
            cause = "is unavailable"
        if error is not None:
            cause += f" ({conceal(self._url, self._redactor.redact(str(error)))})"
        if isinstance(error, SinkRefused) and address not in self._warned:
            self._warned.add(address)
            self._warn(
                f"{self._name}: the forwarder cannot check {server} or use it after a failover, "
                f"because that server {cause}"
            )
        return f"whether {server} {question}, because it {cause}"
