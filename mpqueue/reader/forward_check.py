"""Check the state files `forward` and `logd` for corruption."""

from pathlib import Path

from mpqueue._model.forwarding.forward_file import (
    LOGD_NAME,
    NAME,
    NAMES,
    PLACEHOLDER,
    parse_journal,
    unpack_header,
)
from mpqueue._util import sector_record
from mpqueue._util.plural import count
from mpqueue._util.queue_files import read_file
from mpqueue.exceptions import FormatError
from mpqueue.reader.files import Finding

_READ_ATTEMPTS = 3  # A read can be torn if a running forwarder updates the file at the same time.
_LEDGER_LOST = {
    NAME: "so the forwarder cannot tell which acked items were sent; the next "
    "`mpqueue forward` requires --acked resend or --acked skip",
    LOGD_NAME: "so `mpqueue logd` may repeat records, or write items that another consumer acked",
}


def check(directory: Path, queue: str) -> list[Finding]:
    """Return a warning for each problem in the files `forward` and `logd`.

    `queue` is the UUID in the queue's file headers.
    """
    return [finding for name in NAMES for finding in _check_file(directory, queue, name)]


def _check_file(directory: Path, queue: str, name: str) -> list[Finding]:
    for _ in range(_READ_ATTEMPTS):
        try:
            data = read_file(directory / name)
        except FileNotFoundError:
            return []
        except FormatError:
            text = f"is not a regular file; move it away, so that `mpqueue {name}` can run"
            return [Finding("warning", name, -1, -1, text)]
        if not (findings := _check_contents(data, queue, name)):
            break
    return findings


def _check_contents(data: bytes, queue: str, name: str) -> list[Finding]:
    # The file has no header until the command has connected to its sink and found disk space.
    if data in (b"", PLACEHOLDER):
        return []
    state = unpack_header(data)
    if state is None:
        return [Finding("warning", name, 0, -1, f"the header is corrupt, {_LEDGER_LOST[name]}")]
    if state.queue != queue:
        text = f"belongs to another queue ({state.queue}), {_LEDGER_LOST[name]}"
        return [Finding("warning", name, -1, -1, text)]
    findings = []
    _, length = parse_journal(data[sector_record.SIZE :][: state.size])
    if length != state.size:
        text = (
            "the list of sent items in this file is corrupt or truncated; the next "
            f"`mpqueue {name}` rebuilds the list, but may then overcount any lost items"
        )
        findings.append(Finding("warning", name, sector_record.SIZE + length, -1, text))
    if state.missing:
        text = (
            f"the destination lacks up to {count(state.missing, 'acked item')}; `mpqueue {name}` "
            "must run until it has written them again or counted them as lost"
        )
        findings.append(Finding("warning", name, -1, -1, text))
    if state.in_doubt:
        text = f"the destination may have lost items; run `mpqueue {name}` to see how to continue"
        findings.append(Finding("warning", name, -1, -1, text))
    if state.unreported:
        text = (
            f"the destination lost {count(state.unreported, 'item')} that could not be written "
            f"again; `mpqueue {name}` reports the loss with exit status 5 when it next exits"
        )
        findings.append(Finding("warning", name, -1, -1, text))
    return findings
