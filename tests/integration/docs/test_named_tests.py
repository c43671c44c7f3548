"""Every test that a page or a guarantee card names exists."""

from __future__ import annotations

import re
from typing import Final

from tests.integration.docs.documented import PAGES, ROOT

NAME: Final = re.compile(r"`((?:[\w/]+/)?test_\w+\.py)(?:::(test_\w+))?`")

CARD: Final = re.compile(r"Tested by: (.+)")
FILE: Final = re.compile(r"\btest_\w+")
TESTS: Final = tuple((ROOT / "tests").rglob("test_*.py"))


def named(text: str) -> list[tuple[str, str]]:
    """Return the files and tests that a text names, each once."""
    return sorted(set(NAME.findall(text)))


def test_every_test_that_any_page_names_exists() -> None:
    """Any file whose path ends with the name matches, because most pages shorten paths."""
    sources = {f"/{path.relative_to(ROOT)}": path.read_text("utf-8") for path in TESTS}
    missing = [
        (name, file, test)
        for name in PAGES
        for file, test in named((ROOT / name).read_text("utf-8"))
        if not any(
            path.endswith(f"/{file}") and (not test or f"def {test}(" in source)
            for path, source in sources.items()
        )
    ]

    assert [] == missing


def test_every_test_that_a_guarantee_card_names_exists() -> None:
    """The cards in docstrings: "Tested by: tests/unit/consistent (test_lock, test_map)."."""
    cards = [
        card
        for path in (ROOT / "cache").rglob("*.py")
        for card in CARD.findall(path.read_text("utf-8"))
    ]
    files = {path.stem for path in TESTS}

    assert len(cards) > 10
    assert [] == [name for card in cards for name in FILE.findall(card) if name not in files]
