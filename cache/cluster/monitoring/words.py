"""Numbers, lists and durations as they appear in sentences for operators. Pure."""

from __future__ import annotations

from collections.abc import Sequence


def many(count: int, one: str, several: str = "") -> str:
    """Return a count with its noun: "1 copy", "1,024 copies"."""
    return f"{count:,} {one if count == 1 else several or f'{one}s'}"


def listed(names: Sequence[str]) -> str:
    """Return names as "a, b and c"; of more than four, only three."""
    if len(names) > 4:
        names = [*names[:3], f"{len(names) - 3} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def span(seconds: float) -> str:
    """Return a duration in a fitting unit."""
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 90 else f"{seconds / 60:.0f} min"
