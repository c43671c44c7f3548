"""Numbers, lists and durations as they appear in sentences for operators. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

UNITS: Final = ((86_400, "d"), (3600, "h"), (60, "min"), (1, "s"), (1e-3, "ms"), (1e-6, "us"))

SHOWN_LENGTH_MAX: Final = 500


def many(count: int, one: str, several: str = "") -> str:
    """Return a count with its noun: "1 copy", "1,024 copies"."""
    return f"{count:,} {one if count == 1 else several or f'{one}s'}"


def listed(names: Sequence[str]) -> str:
    """Return names as "a, b and c"; of more than four, only three."""
    if len(names) > 4:
        names = [*names[:3], f"{len(names) - 3} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def problem(level: str, title: str, detail: str, todo: str) -> dict[str, str]:
    """Return a state that an operator should know. Its level is one of act, look, wait and note."""
    return {"level": level, "title": title, "detail": detail, "todo": todo}


def shown(value: object) -> str:
    """Return the beginning of a value, as Python writes it."""
    text = repr(value)
    return text if len(text) <= SHOWN_LENGTH_MAX else f"{text[: SHOWN_LENGTH_MAX - 1]}…"


def span(seconds: float) -> str:
    """Return a duration in a fitting unit: "1.5 h", "40 ms"."""
    factor, unit = next((one for one in UNITS if seconds >= one[0]), UNITS[-1])
    value = seconds / factor
    return f"{round(value, 1):g} {unit}" if abs(value) < 10 else f"{value:,.0f} {unit}"
