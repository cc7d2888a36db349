"""Completion scripts for bash, zsh and fish, made of the argparse tree."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence

from mpqueue.cli.tree import Option, Subcommand

__all__ = ["SHELLS"]


def _bash(subcommands: Sequence[Subcommand]) -> Iterator[str]:
    yield '# bash completion: eval "$(mpqueue --completion bash)"'
    yield "_mpqueue() {"
    yield '    local word=${COMP_WORDS[COMP_CWORD]} before=${COMP_WORDS[COMP_CWORD-1]} words=""'
    yield '    local typed="${COMP_WORDS[*]:1:COMP_CWORD-1} "'
    yield "    COMPREPLY=()"
    yield "    if [[ $typed = 'exec '*' -- '* ]]; then  # a command of its own, then its files"
    yield '        [[ $before != -- ]] || COMPREPLY=($(compgen -c -- "$word"))'
    yield "        return"
    yield "    fi"
    yield '    case "$typed" in'
    for words, next_words in _prefixes(subcommands):
        pattern = shlex.quote(" ".join(words) + " ") if words else '" "'
        yield f"        {pattern}) words={shlex.quote(' '.join(next_words))} ;;"
    yield "    esac"
    yield '    if [[ -z $words ]]; then case "$typed" in'
    for subcommand in subcommands:
        typed = shlex.quote(" ".join(subcommand.words) + " ") + "*"
        yield f"        {typed})"
        yield "            case $before in"
        for option in subcommand.options:
            if option.metavar:
                yield f"                {'|'.join(option.flags)})"
                if option.offered:
                    yield f"                    words={shlex.quote(' '.join(option.offered))}"
                    yield '                    COMPREPLY=($(compgen -W "$words" -- "$word"))'
                elif not option.file:
                    yield "                    compopt +o default"
                yield "                    return ;;"
        yield "            esac"
        if last := _more(subcommand):
            yield f"            if (( COMP_CWORD > {len(subcommand.words) + 1} )); then"
            yield f"                words={shlex.quote(' '.join(last))}; compopt -o nospace"
            yield "            fi"
        flags = " ".join(flag for option in subcommand.options for flag in option.flags)
        yield f"            [[ $word != -* ]] || words={shlex.quote(flags)} ;;"
    yield "    esac; fi"
    yield '    [[ -z $words ]] || COMPREPLY=($(compgen -W "$words" -- "$word"))'
    yield "}"
    yield "complete -o default -F _mpqueue mpqueue"


def _zsh(subcommands: Sequence[Subcommand]) -> Iterator[str]:
    yield "#compdef mpqueue"
    yield "# zsh completion: mpqueue --completion zsh > a directory of $fpath/_mpqueue"
    yield "_mpqueue() {"
    yield '    local typed="${(j: :)words[2,CURRENT-1]} " at=${words[(i)--]}'
    yield "    if [[ $typed = 'exec '*' -- '* ]]; then"
    yield "        shift $at words; (( CURRENT -= at )); _normal; return"
    yield "    fi"
    yield '    case "$typed" in'
    for words, next_words in _prefixes(subcommands):
        pattern = shlex.quote(" ".join(words) + " ") if words else '" "'
        yield f"        {pattern}) compadd -- {shlex.join(next_words)}; return ;;"
    yield "    esac"
    yield '    case "$typed" in'
    for subcommand in subcommands:
        count = len(subcommand.words)
        yield f"        {shlex.quote(' '.join(subcommand.words) + ' ')}*)"
        yield f"            shift {count} words; (( CURRENT -= {count} ))"
        specs = [_zsh_spec(option, flag) for option in subcommand.options for flag in option.flags]
        places = ["*:word:_files"]
        if last := _more(subcommand):
            places = ["1:word:_files", f"*:word:compadd -S '' - {shlex.join(last)}"]
        lines = ["            _arguments", *map(shlex.quote, [*specs, *places])]
        yield " \\\n                ".join(lines)
        yield "            ;;"
    yield "    esac"
    yield "}"
    yield '[[ $zsh_eval_context == *loadautofunc ]] && _mpqueue "$@" || compdef _mpqueue mpqueue'


def _zsh_spec(option: Option, flag: str) -> str:
    text = option.summary.replace("\\", "\\\\").replace("[", "\\[").replace("]", "\\]")
    spec = f"{flag}[{text}]"
    if option.metavar:
        files = "_files" if option.file else " "
        values = f"({' '.join(option.offered)})" if option.offered else files
        spec += f":{option.metavar.replace(':', chr(92) + ':')}:{values}"
    return spec


def _fish(subcommands: Sequence[Subcommand]) -> Iterator[str]:
    yield "# fish completion: mpqueue --completion fish > ~/.config/fish/completions/mpqueue.fish"
    yield "function __mpqueue_after"
    yield "    set -l typed (commandline -opc)[2..]"
    yield '    test "$typed" = "$argv"'
    yield "end"
    yield "function __mpqueue_in"
    yield "    set -l typed (commandline -opc)[2..]"
    yield '    string match -q -- "$argv *" "$typed "'
    yield "end"
    yield "function __mpqueue_command"
    yield "    set -l typed (commandline -opc)"
    yield "    set -l at (contains -i -- -- $typed); or return"
    yield '    complete -C (string join " " -- $typed[(math $at + 1)..] (commandline -ct))'
    yield "end"
    yield "complete -c mpqueue -n '__mpqueue_in exec' -a '(__mpqueue_command)'"
    yield "function __mpqueue_behind"
    yield "    __mpqueue_in $argv; and test (count (commandline -opc)) -gt (math 1 + (count $argv))"
    yield "end"
    summaries = {subcommand.words: subcommand.summary for subcommand in subcommands}
    for words, next_words in _prefixes(subcommands):
        for word in next_words:
            summary = summaries.get((*words, word), "")
            yield _fish_line("__mpqueue_after", words, f"-f -a {word}", summary)
    for subcommand in subcommands:
        for option in subcommand.options:
            flags = [f"-l {flag[2:]}" for flag in option.flags if flag.startswith("--")]
            flags += [f"-s {flag[1:]}" for flag in option.flags if not flag.startswith("--")]
            if option.offered:
                flags.append(f"-x -a {shlex.quote(' '.join(option.offered))}")
            elif option.metavar:
                flags.append("-r" if option.file else "-x")
            yield _fish_line("__mpqueue_in", subcommand.words, " ".join(flags), option.summary)
        if last := _more(subcommand):
            offered = f"-f -a {shlex.quote(' '.join(last))}"
            yield _fish_line(
                "__mpqueue_behind", subcommand.words, offered, subcommand.places[-1].summary
            )


def _fish_line(test: str, words: tuple[str, ...], what: str, summary: str) -> str:
    condition = shlex.quote(" ".join((test, *words)))
    text = summary.replace("\\", "\\\\").replace("'", "\\'")
    return f"complete -c mpqueue -n {condition} {what} -d '{text}'"


def _prefixes(subcommands: Sequence[Subcommand]) -> Iterator[tuple[tuple[str, ...], list[str]]]:
    """What may be typed after which words: a subcommand, or what it is to do where that is a choice."""
    found: dict[tuple[str, ...], list[str]] = {("--completion",): list(SHELLS)}
    for subcommand in subcommands:
        for count in range(len(subcommand.words)):
            words = found.setdefault(subcommand.words[:count], [])
            if subcommand.words[count] not in words:
                words.append(subcommand.words[count])
        if subcommand.places and subcommand.places[0].choices:
            found[subcommand.words] = list(subcommand.places[0].choices)
    yield from found.items()


def _more(subcommand: Subcommand) -> tuple[str, ...]:
    """What is offered behind the path, where that is something else than files."""
    return subcommand.places[-1].offered if len(subcommand.places) > 1 else ()


SHELLS: dict[str, Callable[[Sequence[Subcommand]], Iterator[str]]] = {
    "bash": _bash,
    "zsh": _zsh,
    "fish": _fish,
}
"""A script's lines, by shell."""
