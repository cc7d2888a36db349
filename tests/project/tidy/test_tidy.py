"""Check the style rules and the completeness of the documentation."""

import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import mpqueue
from mpqueue.cli import SUBCOMMANDS
from mpqueue.reader import Counts, QueueRecord

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = ("mpqueue", "tests", "stress", "benchmarks", "docs", ".ci")
SUFFIXES = {".py", ".pyi", ".c", ".h", ".sh", ".md", ".toml", ".txt", ""}
GENERATED = {"__pycache__", "results"}
COLUMNS = 100
LINES = 800
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
PUBLIC = {name: value for name in mpqueue.__all__ if callable(value := getattr(mpqueue, name))}

# The patterns are split so that they do not match this file.
FORBIDDEN = re.compile(
    "|".join(
        (
            "/ro" + r"ot/\.?\w",
            r"(?<![\w.])/wo" + r"rk/\w",
            "/ho" + r"me/\w",
            "pythonho" + "sted",
            r"pypi\." + "org",
            r"debian\." + "org",
            r"TO" + r"DO\b|FIX" + r"ME\b",
        )
    )
)


def _files() -> Iterator[Path]:
    for path in ROOT.iterdir():
        # In a linked worktree, .git is a file.
        if path.is_file() and path.suffix in SUFFIXES and path.name != ".git":
            yield path
    for folder in FOLDERS:
        for path in (ROOT / folder).rglob("*"):
            inside = path.relative_to(ROOT).parts
            if path.is_file() and path.suffix in SUFFIXES and not GENERATED.intersection(inside):
                yield path


def _text_files() -> Iterator[tuple[Path, str]]:
    for path in sorted(set(_files())):
        try:
            text = path.read_text(encoding="utf-8")
        except UnicodeDecodeError:
            continue  # Binary queue files also have no suffix.
        if "\0" not in text:
            yield path, text


def _violations(pattern: re.Pattern[str]) -> list[str]:
    found = []
    for path, text in _text_files():
        for number, line in enumerate(text.splitlines(), 1):
            if pattern.search(line):
                found.append(f"{path.relative_to(ROOT)}:{number}: {line.strip()[:80]}")
    return found


def test_text_is_ascii() -> None:
    assert not _violations(re.compile(r"[^\x00-\x7f]"))


def test_line_length() -> None:
    too_long = [
        violation
        for violation in _violations(re.compile(f".{{{COLUMNS + 1}}}"))
        if not re.search(r"\.md:\d+: \|", violation)  # Markdown table rows cannot be wrapped.
    ]
    assert not too_long


def test_file_length() -> None:
    long_files = [
        f"{path.relative_to(ROOT)}: {len(text.splitlines())} lines"
        for path, text in _text_files()
        if len(text.splitlines()) > LINES
    ]
    assert not long_files


def test_no_local_paths_registry_hosts_or_unfinished_work_markers() -> None:
    assert not _violations(FORBIDDEN)


@pytest.mark.parametrize("subcommand", sorted(SUBCOMMANDS))
def test_every_subcommand_is_documented(subcommand: str) -> None:
    assert f"\nmpqueue {subcommand} " in (ROOT / "docs/reference/cli.md").read_text()


def test_every_public_name_is_in_the_api_reference() -> None:
    text = "".join(page.read_text() for page in PAGES)
    listed = set(re.findall(r"^\.\. auto\w+:: mpqueue\.(\w+)$", text, re.MULTILINE))
    assert "exceptions" in listed
    assert not PUBLIC.keys() - listed - set(mpqueue.exceptions.__all__)


@pytest.mark.parametrize("name", PUBLIC)
def test_every_public_name_and_method_has_a_docstring(name: str) -> None:
    assert PUBLIC[name].__doc__
    assert not [
        member
        for member, value in inspect.getmembers(PUBLIC[name])
        if not member.startswith("_")
        and (inspect.isroutine(value) or isinstance(value, property))
        and not inspect.getdoc(value)
    ]


RECORDS = [
    mpqueue.Backup,
    mpqueue.DeadLetter,
    mpqueue.Histogram,
    mpqueue.Member,
    mpqueue.Options,
    mpqueue.Repair,
    mpqueue.Stats,
    Counts,
    QueueRecord,
    *(PUBLIC[name] for name in mpqueue.exceptions.__all__),
]


@pytest.mark.parametrize("record", RECORDS, ids=lambda record: record.__name__)
def test_every_attribute_is_in_the_class_docstring(record: type) -> None:
    section = inspect.cleandoc(record.__doc__ or "").partition("\nAttributes:\n")[2]
    documented = set(re.findall(r"^    (\w+)(?: \(.*\))?:", section, re.MULTILINE))
    fields = {name for name in inspect.get_annotations(record) if not name.startswith("_")}
    assert not fields - documented


def test_source_paths_in_the_documentation_exist() -> None:
    pattern = r"`(?:python |make -C )?((?:tests|mpqueue)/[\w./]+|\w+/\w+\.[ch])[` ]"
    paths = {path for page in PAGES for path in re.findall(pattern, page.read_text())}
    assert len(paths) > 50
    bases = (ROOT, ROOT / "mpqueue/native")
    assert not [path for path in paths if not any((base / path).exists() for base in bases)]


@pytest.mark.parametrize("name", ["README.md", "CONTRIBUTING.md"])
def test_links_resolve(name: str) -> None:
    """Sphinx checks the links of the pages in docs/, but it does not build these two files."""
    links = re.findall(r"\]\(([\w./]+)#?([\w-]*)\)", (ROOT / name).read_text())
    assert links
    for path, anchor in links:
        assert (ROOT / path).exists()
        if anchor:
            assert f"#-{anchor}\n" in (ROOT / path).read_text().lower().replace(" ", "-")
