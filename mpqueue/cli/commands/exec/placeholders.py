"""Recognize a command that expects its item as an argument, although `exec` passes it on stdin.

Such a command often succeeds without doing any work, as `rm -f {}` does. A placeholder alone is not
an error. The runner stops only if the command also succeeds without reading its stdin.
"""

import os
import re
import shutil
from contextlib import suppress

SHELLS = ("sh", "ash", "bash", "dash", "ksh", "zsh")

_SCRIPT_BYTES = 1 << 16
_SHEBANG = re.compile(rf"#!.*\b({'|'.join(SHELLS)})\b")
_INTERPRETER = re.compile(rf"{'|'.join(SHELLS)}|(python|perl|ruby|node|php)[\d.]*")
_METADATA = re.compile(r"MPQUEUE_(ID|KEY|H)")
_ARGUMENT = re.compile(r"\$\{?[1@*]")
# A use of the first command-line argument in Python, Perl, Ruby, Node.js or PHP.
_ARGUMENT_LIST = re.compile(
    r"\bsys\.argv\[1]|\bin sys\.argv\[1|\bARGV\[0]|\bprocess\.argv\[2]|\$argv\[1]"
)
_AWK_PROGRAM = re.compile(r"awk\s[^{$|]*\{[^}]*\}")
# The parts of a shell script in which $1 does not mean that the script requires an argument.
_OTHER_USES = re.compile(
    r"""
      ^[ \t]*\#.*                                                # a comment
    | (\w[ \t]*\(\)|^function\ \w+)\s*\{(.*\}$|[\s\S]*?^\})      # a function
    | \$\{1:?-[^}]                                               # an argument with a default
    """,
    re.MULTILINE | re.VERBOSE,
)


def expects_argument(command: list[str]) -> bool:
    """Return whether a command has a placeholder for an argument.

    If the command runs a script file without arguments, only that file is searched. The placeholder
    is $1, $@ or $* in a shell script, and sys.argv[1] or its equivalent in another script.

    For any other command, only the command line is searched. The placeholder is {} in any word, or
    $1, $@ or $* in the last word. In `sh -c SCRIPT NAME`, the last two words are searched for $1,
    $@ and $*.

    Return False if the searched text mentions the variable for the item's ID, key or headers,
    because the command may then be ignoring the body on purpose.
    """
    if source := _read_script(command):
        if _METADATA.search(source):
            return False
        if os.path.basename(command[0]) in SHELLS or _SHEBANG.match(source):
            return _uses_argument(_OTHER_USES.sub("", source))
        return bool(_ARGUMENT_LIST.search(source))
    line = " ".join(command)
    if _METADATA.search(line):
        return False
    # find(1) and xargs(1) replace {} themselves.
    if "{}" in re.sub(r"(\s-exec(dir)?|\bxargs)\s[^;|&\n]*", "", line):
        return True
    # In `sh -c SCRIPT NAME`, NAME sets only $0, so $1 is still unset and SCRIPT must be searched
    # for it. With another word after NAME, $1 would be set.
    has_name = len(command) > 3 and re.fullmatch(r"-[a-z]*c", command[-3])
    return _uses_argument(" ".join(command[-2:]) if has_name else command[-1])


def _uses_argument(script: str) -> bool:
    # Ignore awk programs within the script, where $1 is an input field and not an argument.
    return bool(_ARGUMENT.search(_AWK_PROGRAM.sub("", script)))


def _read_script(command: list[str]) -> str:
    """Return the start of the script that `command` runs without arguments, or ""."""
    match command:
        case [program]:
            path, is_script = shutil.which(program) or program, False
        case [program, path] if _INTERPRETER.fullmatch(os.path.basename(program)):
            is_script = True
        case _:
            return ""
    # Read only a regular file. If the script is a pipe, as in `bash <(...)`, reading it here would
    # leave nothing for the interpreter.
    if os.path.isfile(path):
        with suppress(OSError), open(path, encoding="latin-1") as file:
            source = file.read(_SCRIPT_BYTES)
            return source if is_script or source.startswith("#!") else ""
    return ""
