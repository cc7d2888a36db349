"""Translate the errors of the NATS client and server into sink errors."""

import re
from collections.abc import Sequence
from typing import Any

from nats import errors
from nats.js import errors as js_errors

from mpqueue.forward.nats.receipt import SEQ_MAX
from mpqueue.forward.sink import (
    NO_RESPONSE,
    LoginFailed,
    RecordRefused,
    SinkError,
    SinkRefused,
    SinkUnavailable,
)

_TOO_LARGE = (10054, 10097)  # The error codes for an oversized message and for oversized headers.
_NO_JETSTREAM = (10039, 10076)  # JetStream is disabled for the account or for the server.
NO_STREAM = 10059
WRONG_LAST_SEQUENCE = 10071
INVALID_ROLLUP = 10111
FORBIDDEN = "permissions violation"
NO_LEADER = (
    "JetStream has no leader, which is normal during an election. If this lasts, check that a "
    "majority of the cluster's servers are running and have free storage"
)
NO_GREETING = (
    f"{NO_RESPONSE}; check that it is running and that the URL's port is a NATS client port"
)
RESTART = "restart the NATS server, and recreate the stream if this error then recurs"
NO_RESPONDER = "no stream matches the subject, or the stream has no leader"
# Maps a pattern in the text of a connection error to its remedy.
_REMEDIES = {
    "CERTIFICATE_VERIFY_FAILED": (
        "check the server's certificate, and set SSL_CERT_FILE if a private CA issued it"
    ),
    "ALERT_(CERTIFICATE_REQUIRED|BAD_CERTIFICATE)": (
        "the forwarder cannot present a client certificate, so use a server that does not "
        "require one"
    ),
    "when expecting INFO": (
        "check that the URL's port is a NATS client port, and that the server's handshake_first "
        "setting is false or auto"
    ),
}


def is_from_leader(info: Any) -> bool:
    """Return whether the stream's leader sent `info`, a STREAM.INFO response.

    A response from another replica may be out of date.
    """
    # A stream that is being scaled down reports one replica while it still has several.
    cluster = info.get("cluster")
    if not cluster or (info["config"]["num_replicas"] == 1 and not cluster.get("replicas")):
        return True
    # In a new stream, a replica can respond although it names another leader or is still taking
    # over. Only an established leader reports `leader_since`. Old servers never report that field,
    # and are recognized by the absence of `traffic_account`. From such a server, accept any
    # response that names a leader.
    established = "leader_since" in cluster or "traffic_account" not in cluster
    return bool(cluster.get("leader")) and established


def check_leader(info: Any) -> None:
    """Raise SinkUnavailable unless the stream's leader sent `info`, a STREAM.INFO response."""
    if not is_from_leader(info):
        raise SinkUnavailable(NO_LEADER)


def check_numbers(stream: str, state: Any) -> None:
    """Raise SinkRefused if a stream's sequence numbers are inconsistent or exceed SEQ_MAX."""
    if (first := state.first_seq) > (last := state.last_seq) + 1:
        text = f"the stream {stream} begins at message {first} but ends at {last}"
        raise SinkRefused(f"{text}, so new messages would be unreadable; {RESTART}")
    if last > SEQ_MAX:
        raise SinkRefused(
            f"the stream {stream} has reached the sequence number {last}, but the forwarder can "
            f"track at most {SEQ_MAX}; recreate the stream without first_seq, and do not purge it "
            "beyond its last message"
        )


def describe_rejection(response: Any) -> str:
    """Return the reason why the server did not store a message."""
    text: str = response.get("error", {}).get("description", "a message was not stored")
    if text.startswith(("maximum bytes", "maximum messages", "resource limits exceeded")):
        return f"the stream is full ({text}); remove processed messages or raise the limit"
    if text.startswith("insufficient resources"):
        return f"the server's storage is full ({text}); free space or raise its max_file_store"
    return text


def count_accepted(responses: Sequence[Any]) -> int:
    """Return the number of leading messages that the server has acknowledged.

    Counting stops at a message that is too large, and RecordRefused is raised if that is the first
    message. If counting reaches any other failed message, SinkUnavailable is raised.
    """
    for number, response in enumerate(responses):
        error = response.get("error", {})
        if not error and response.get("seq"):  # Only stored messages get a sequence number.
            continue
        text = describe_rejection(response)
        if error.get("err_code") not in _TOO_LARGE:
            raise SinkUnavailable(text)
        if number:
            return number
        raise RecordRefused(text)
    return len(responses)


def sink_error(error: Exception, reported: Sequence[Exception] = ()) -> SinkError:
    """Translate an exception of the client into a sink error that names the cause.

    A request that the user is not permitted to make appears as a timeout, because the server does
    not answer it. The server reports the permission error in a separate message. `reported` has the
    errors from such messages.
    """
    for each in (error, *reported):
        text = " ".join(str(each).split())
        if "authorization" in text.lower() or isinstance(each, errors.InvalidUserCredentialsError):
            return LoginFailed(f"{text}; check the user and password, or the token, in the URL")
        if FORBIDDEN in text.lower():
            return SinkRefused(
                f"{text}; permit the user to publish to mpq.> and $JS.API.>, and to subscribe to "
                "_INBOX.>"
            )
    if isinstance(error, errors.SecureConnWantedError):
        return SinkUnavailable("the server does not offer TLS; enable it, or use nats://")
    if isinstance(error, TimeoutError):
        return SinkUnavailable(NO_RESPONSE)
    if isinstance(error, js_errors.ServiceUnavailableError):
        if error.err_code is None or error.err_code in _NO_JETSTREAM:
            return SinkUnavailable(
                "JetStream is not running; enable it for the server (nats-server -js) and for the "
                "user's account"
            )
        if error.err_code == 10008:
            return SinkUnavailable(NO_LEADER)
    if isinstance(error, js_errors.APIError) and error.description:
        if error.err_code == NO_STREAM:
            return SinkUnavailable("the stream no longer exists")
        return SinkUnavailable(f"JetStream rejected a request: {error.description}")
    text = " ".join(str(error).split()) or type(error).__name__
    remedies = [remedy for pattern, remedy in _REMEDIES.items() if re.search(pattern, text)]
    return SinkUnavailable("; ".join([text, *remedies]))
