"""Every test and transcript that a page or a guarantee card names exists, and no row is without one."""

from __future__ import annotations

import re
from typing import Final

import pytest

from tests.integration.docs.documented import PAGES as ALL_PAGES
from tests.integration.docs.documented import ROOT

NAME: Final = re.compile(r"`((?:[\w/]+/)?test_\w+\.py)(?:::(test_\w+))?`")
TRANSCRIPT: Final = re.compile(r"`([\w-]+\.txt)`")
TRANSCRIPTS: Final = ROOT / "tests" / "unit" / "cluster" / "raft" / "transcripts"

CARD: Final = re.compile(r"Tested by: (.+)")
FILE: Final = re.compile(r"\btest_\w+")
TESTS: Final = tuple((ROOT / "tests").rglob("test_*.py"))

PAGES: Final = {
    "internals/olric-comparison.md": 10,
    "internals/consensus-rows.md": 40,
    "guarantees.md": 10,
}
"""How many different tests each page names, at least."""


def page(name: str) -> str:
    """Return a page."""
    return (ROOT / "docs" / name).read_text("utf-8")


def named(text: str) -> list[tuple[str, str]]:
    """Return the files and tests that a text names, each once."""
    return sorted(set(NAME.findall(text)))


def test_every_test_that_any_page_names_exists() -> None:
    """Any file whose path ends with the name matches, because most pages shorten paths."""
    sources = {f"/{path.relative_to(ROOT)}": path.read_text("utf-8") for path in TESTS}
    missing = [
        (name, file, test)
        for name in ALL_PAGES
        for file, test in named((ROOT / name).read_text("utf-8"))
        if not any(
            path.endswith(f"/{file}") and (not test or f"def {test}(" in source)
            for path, source in sources.items()
        )
    ]

    assert [] == missing


def test_every_test_that_a_guarantee_card_names_exists() -> None:
    """The cards in docstrings: "Tested by: tests/unit/cluster/consistent (test_lock, test_map)."."""
    cards = [
        card
        for path in (ROOT / "cache").rglob("*.py")
        for card in CARD.findall(path.read_text("utf-8"))
    ]
    files = {path.stem for path in TESTS}

    assert len(cards) > 10
    assert [] == [name for card in cards for name in FILE.findall(card) if name not in files]


@pytest.mark.parametrize("name", PAGES)
def test_a_page_names_tests(name: str) -> None:
    """Each page names more tests than its minimum in `PAGES`."""
    assert len(named(page(name))) > PAGES[name]


def test_no_row_of_the_comparison_is_without_a_test() -> None:
    """Each table begins with a line of names and a line of dashes."""
    rows = [
        line for line in page("internals/olric-comparison.md").splitlines() if line.startswith("| ")
    ]
    heads = [line for line in rows if line.endswith("shown by |") or line.startswith("| ---")]

    assert 2 == len(heads)
    assert [] == [line for line in rows if line not in heads and not named(line)]


def test_no_promise_is_without_evidence() -> None:
    """Each guarantee names a test, or a campaign that checks whole histories."""
    lines = page("guarantees.md").splitlines()
    lines = [line for line in lines if line != "| promise | shown by |"]
    rows = [line.split(" | ") for line in lines if re.match(r"\| [^*-]", line)]

    assert len(rows) > 10
    assert [] == [row for row in rows if not named(row[-1]) and "campaign" not in row[-1]]


def test_the_transcripts_that_are_named_exist() -> None:
    """The page refers to transcripts by file name."""
    names = set(TRANSCRIPT.findall(page("internals/consensus-rows.md")))

    assert len(names) > 20
    assert names <= {path.name for path in TRANSCRIPTS.iterdir()}


def test_each_row_of_durable_work_names_a_test_or_is_not_built() -> None:
    """A14 to A36, and D1 to D38."""
    rows = re.findall(r"^\| ([AD]\d+) (.*)", page("internals/durable_rows.md"), re.MULTILINE)
    wanted = [f"A{number}" for number in range(14, 37)] + [f"D{number}" for number in range(1, 39)]

    assert wanted == [name for name, _ in rows]
    assert [] == [name for name, text in rows if not named(text) and "not built" not in text]


def test_each_row_of_consensus_is_there_with_a_test() -> None:
    """A1 to A13, C1 to C27, and those of reliability that are about consensus."""
    lines = [
        line for line in page("internals/consensus-rows.md").splitlines() if line.startswith("| ")
    ]
    rows = [re.match(r"\| ([AC]?\d+) ", line) for line in lines]
    found = {row.group(1): line for row, line in zip(rows, lines, strict=True) if row}
    reliability = [*range(10, 21), 22, 23, 24]
    wanted = [f"A{number}" for number in range(1, 14)] + [f"C{number}" for number in range(1, 28)]

    assert [*wanted, *map(str, reliability)] == list(found)
    for line in found.values():
        assert NAME.search(line) or TRANSCRIPT.search(line), line
