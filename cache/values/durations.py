"""Parses times to live, waits, leases and rates, such as 90, "1h30m" or "100 per hour"."""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Mapping
from datetime import timedelta
from functools import lru_cache
from numbers import Real
from typing import Final

from cache.errors import ConfigError

UNITS: Final[Mapping[str, float]] = {
    name: seconds
    for names, seconds in (
        ("ms msec msecs millisecond milliseconds", 0.001),
        ("s sec secs second seconds", 1.0),
        ("m min mins minute minutes", 60.0),
        ("h hr hrs hour hours", 3600.0),
        ("d day days", 86_400.0),
        ("w week weeks", 604_800.0),
    )
    for name in names.split()
}
NUMBER: Final = r"(?:[0-9]+(?:_[0-9]{3})*(?:\.[0-9]+)?|\.[0-9]+)"
PART: Final = re.compile(rf"({NUMBER})\s*([A-Za-z]+)\s*")
TEXT: Final = re.compile(rf"(?:{PART.pattern})+")
RATE: Final = re.compile(r"([0-9][0-9_]*)\s*(?:/|per\s)\s*(.*[a-z])", re.IGNORECASE)

BLANKS: Final = " \t\r\n\v\f\N{NO-BREAK SPACE}\N{ZERO WIDTH SPACE}\N{BYTE ORDER MARK}"
"""Characters that editors, shells and mounted files put around a setting. They mean nothing there."""

Wait = float | timedelta | str
"""Seconds, a `timedelta` or text such as "30s"; 0: do not wait."""

_NO_TIME: Final = 0, timedelta(0)

WAIT_MAX: Final = 31 * 86_400.0
"""Seconds that one call of a consistent structure may wait."""

LEASE_MIN: Final = 0.1
LEASE_MAX: Final = 86_400.0
"""The range of a lease, in seconds. A shorter lease would expire before it is confirmed."""


class Default(enum.Enum):
    """Type of `DEFAULT`."""

    DEFAULT = "default"


DEFAULT: Final = Default.DEFAULT
"""Selects the default time to live of the cache or decorator."""


def parse_ttl(ttl: float | timedelta | str | None) -> float | None:
    """Return a time to live in seconds, or None for never.

    Raises:
        ValueError: not above zero, not finite, or not understood.
    """
    if ttl is None:
        return None
    if type(ttl) is float:
        seconds = ttl
    elif isinstance(ttl, timedelta):
        seconds = ttl.total_seconds()
    elif isinstance(ttl, str):
        try:
            seconds = parse_duration(ttl)
        except ConfigError as error:
            raise ValueError(f"ttl={ttl!r}: {error}") from None
    elif isinstance(ttl, (int, Real)) and not isinstance(ttl, bool):
        seconds = _to_float(ttl)
    else:
        raise ValueError(
            f"ttl={ttl!r}: must be seconds, a timedelta, text such as '1h30m', or None"
        )
    if not 0 < seconds < math.inf:
        raise ValueError(f"ttl={ttl!r}: must be above 0 seconds and finite; None means never")
    return seconds


def seconds_of(wait: Wait, name: str = "wait", *, longest: float = WAIT_MAX) -> float:
    """Return `wait` in seconds. Errors call it `name`.

    Raises:
        ConfigError: the duration is negative, malformed, infinite or above `longest`.
    """
    try:
        given = parse_duration(wait) if isinstance(wait, str) else wait
        seconds = 0.0 if given in _NO_TIME else parse_ttl(given)
    except ValueError:
        seconds = None
    if seconds is None:
        raise ConfigError(
            f"{name}={wait!r}: must be finite and not negative; write seconds, a timedelta or text such as"
            " '1m30s'"
        )
    if seconds > longest:
        raise ConfigError(f"{name}={wait!r}: must be 0 to {longest:.0f} seconds")
    return seconds


def lease_of(lease: Wait) -> float:
    """Return `lease` in seconds.

    Raises:
        ConfigError: the duration is malformed, or outside `LEASE_MIN` to `LEASE_MAX`.
    """
    seconds = seconds_of(lease, "lease", longest=math.inf)
    if not LEASE_MIN <= seconds <= LEASE_MAX:
        raise ConfigError(f"lease={lease!r}: must be {LEASE_MIN} to {LEASE_MAX:.0f} seconds")
    return seconds


def parse_rate(rate: str) -> tuple[int, float]:
    """Return the count and the seconds of "5/10s" or "100 per hour", or raise `ConfigError`."""
    cause = ""
    if found := RATE.fullmatch(str(rate).strip(BLANKS)):
        count, period = found.groups()
        try:
            window = parse_duration(f"1{period}" if period.isalpha() else period)
            if int(count) > 0 and 0 < window < math.inf:
                return int(count), window
        except ValueError as error:
            cause = f"; {error}"
    raise ConfigError(
        f"rate={rate!r}: write a positive number and a period, such as '5/10s'{cause}"
    )


@lru_cache(maxsize=256)  # Writes repeat the same few.
def parse_duration(text: str) -> float:
    """Return the seconds of "90", "1h30m" or "2 days", or raise a `ConfigError` without the text."""
    text = text.strip(BLANKS)
    if re.fullmatch(NUMBER, text):
        return float(text)
    parts = PART.findall(text) if TEXT.fullmatch(text) else []
    if any(re.fullmatch(r"M|(?i:mo|months?|y|years?)", unit) for _, unit in parts):
        raise ConfigError("M, months and years are ambiguous; write minutes as 5m, or days as 30d")
    if not parts or any(unit.lower() not in UNITS for _, unit in parts):
        raise ConfigError("write numbers with units (ms, s, m, h, d, w), such as '1h30m'")
    return sum(float(number) * UNITS[unit.lower()] for number, unit in parts)


def _to_float(number: float) -> float:
    try:
        return float(number)
    except OverflowError:
        return math.inf  # `parse_ttl` rejects it.
