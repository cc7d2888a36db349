"""The stand-in for `python -P -m mpqueue` in the scripts of `forked.shell`.

It passes its standard streams to a forked process and exits with that process's status. It imports
only built-in modules, because it must start quickly.
"""

import _socket
import marshal
import posix
import sys

program = ["-m", "mpqueue", *sys.argv[1:]]
env = dict(posix.environ)
if b"MPQ_FORK_SERVER" not in env:  # This is a job, which must be a real child of its supervisor.
    posix.execv(sys.executable, [sys.executable, "-P", *program])
server = _socket.socket(fileno=int(env.pop(b"MPQ_FORK_SERVER")))
request = {"program": program, "cwd": posix.getcwd(), "env": env, "umask": posix.umask(0)}
reading, writing = posix.pipe()
passed = (0, 1, 2, writing)
rights = b"".join(number.to_bytes(4, sys.byteorder) for number in passed)
server.sendmsg([marshal.dumps(request)], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)])
for number in passed:
    posix.close(number)
code = int(posix.read(reading, 16))
posix._exit(code if code >= 0 else 128 - code)
