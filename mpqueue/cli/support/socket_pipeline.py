"""Make `put` and `import` refuse the output of another mpqueue command on a Unix socket.

Node.js and ksh build pipelines from Unix stream sockets instead of pipes. The checks that keep a
pipeline of two mpqueue commands from losing items use locks on the pipe (see `pipe_format`). Those
checks cannot work on sockets, because the two ends of a connection do not share their locks.

The writer therefore binds its end to a name in the abstract namespace (see unix(7)), and the reader
refuses a peer that has such a name. Other programs are not affected.
"""

import _socket
import contextlib
import os
import stat
from collections.abc import Iterator

from mpqueue.cli.support.exit_codes import UsageError

_NAME_PREFIX = b"\0mpqueue-writer-"


def is_unix_stream(descriptor: int) -> bool:
    """Return whether the descriptor is a Unix stream socket."""
    if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        return False
    with _borrow(descriptor) as end:
        return (end.family, end.type) == (_socket.AF_UNIX, _socket.SOCK_STREAM)


def announce_writer(descriptor: int) -> None:
    """Announce that an mpqueue command writes to the descriptor, if it is a Unix stream socket."""
    if is_unix_stream(descriptor):
        # bind() fails if the socket already has a name, for example from an earlier command.
        with _borrow(descriptor) as end, contextlib.suppress(OSError):
            end.bind(b"%b%d" % (_NAME_PREFIX, os.fstat(descriptor).st_ino))


def refuse_writer(descriptor: int) -> None:
    """Raise UsageError if the descriptor is a socket whose peer has called announce_writer().

    Call this after data has arrived, because the writer may not have started before then.
    """
    if not is_unix_stream(descriptor):
        return
    with _borrow(descriptor) as end:
        name = end.getpeername()
        if not (isinstance(name, bytes) and name.startswith(_NAME_PREFIX)):
            return
        # Shut down the socket so that the writer's next write fails. Exiting is not enough, because
        # Node.js keeps a copy of this end open.
        end.shutdown(_socket.SHUT_RDWR)
    raise UsageError(
        "stdin is connected to another mpqueue command by a socket, as in ksh and Node.js, but two "
        "mpqueue commands can exchange items safely only through a pipe; run the pipeline with "
        "`sh -c`. Unread items stay in their source queue"
    )


@contextlib.contextmanager
def _borrow(descriptor: int) -> Iterator[_socket.socket]:
    # `_socket` is much faster to import than `socket`.
    blocking = os.get_blocking(descriptor)
    with contextlib.closing(_socket.socket(fileno=os.dup(descriptor))) as end:
        # If user code has called socket.setdefaulttimeout(), the constructor has just made the
        # descriptor non-blocking.
        os.set_blocking(descriptor, blocking)
        yield end
