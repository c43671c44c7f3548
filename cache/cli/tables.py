"""Plain text for a terminal or a pipe: aligned columns, and numbers with their units."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from datetime import datetime


def table(
    headings: Sequence[str], rows: Iterable[Sequence[str]], *, right: Container[int] = ()
) -> list[str]:
    """Return aligned lines; none if there are no rows. `right` numbers the columns of figures."""
    lines = [list(map(printable, row)) for row in (headings, *rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    aligns = [str.rjust if column in right else str.ljust for column in range(len(widths))]
    return [
        "  ".join(
            align(cell, width) for align, cell, width in zip(aligns, line, widths, strict=True)
        ).rstrip()
        for line in (lines if len(lines) > 1 else ())
    ]


def printable(text: str) -> str:
    """Escape control characters, with which a name could steer the terminal or forge a line."""
    return "".join(one if one.isprintable() else repr(one)[1:-1] for one in text)


def local_time(instant: float | None) -> str:
    """Return Unix seconds as the local date and time, with its zone."""
    if instant is None:
        return ""
    return f"{datetime.fromtimestamp(min(instant, 2.5e11)).astimezone():%Y-%m-%d %H:%M:%S %Z}"


def count(value: float | None) -> str:
    """Return a count or a rate; "-" if it is unknown."""
    if value is None:
        return "-"
    return f"{value:.1f}" if value < 10 and value % 1 else f"{value:,.0f}"


def share(value: float | None) -> str:
    """Return a share from 0 to 1 as a percentage."""
    return "-" if value is None else f"{value:.0%}"


def size(value: float | None) -> str:
    """Return bytes in a fitting unit."""
    if value is None:
        return "-"
    units = ((2**30, "GiB"), (2**20, "MiB"), (2**10, "KiB"))
    factor, unit = next((one for one in units if value >= one[0]), (1, "B"))
    return f"{count(value / factor)} {unit}"


def duration(seconds: float | None) -> str:
    """Return seconds as the members' own sentences do."""
    from cache.cluster.monitoring.words import span

    return "-" if seconds is None else span(seconds)
