"""Parses times to live, waits and leases, such as 90 or "1h30m"."""

from __future__ import annotations

import enum
import math
import re
from contextlib import suppress
from datetime import timedelta
from typing import Final

from cache.errors import ConfigError

UNITS: Final = (
    ("ms", 0.001),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
    ("d", 86_400.0),
    ("w", 604_800.0),
)
TEXT: Final = re.compile(r"(?:\d+(?:\.\d+)?(?:ms|[smhdw]))+", re.ASCII)
PART: Final = re.compile(r"(\d+(?:\.\d+)?)(ms|[smhdw])", re.ASCII)

Wait = float | timedelta | str
"""Seconds, a `timedelta` or text such as "30s"; 0: do not wait."""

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
    if isinstance(ttl, timedelta):
        seconds = ttl.total_seconds()
    elif isinstance(ttl, str):
        seconds = _parse_text(ttl)
    elif isinstance(ttl, (int, float)) and not isinstance(ttl, bool):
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
    if wait in (0, timedelta(0)):
        return 0.0
    try:
        seconds = parse_ttl(wait)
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
    """Return the number and the seconds of a rate such as "5/10s" or "100/hour", or raise `ConfigError`."""
    text = str(rate).strip().replace(" per ", "/")
    text = re.sub(r" ?(second|sec|minute|min|hour|day|week)s?$", lambda word: word[1][0], text)
    count, _, period = text.partition("/")
    with suppress(ValueError):
        period = period.strip()
        if int(count) > 0 and (window := parse_ttl(f"1{period}" if period.isalpha() else period)):
            return int(count), window
    raise ConfigError(f"rate={rate!r}: write a positive number and a period, such as '5/10s'")


def _to_float(number: float) -> float:
    try:
        return float(number)
    except OverflowError:
        return math.inf  # `parse_ttl` rejects it.


def _parse_text(text: str) -> float:
    if TEXT.fullmatch(text) is None:
        names = ", ".join(name for name, _ in UNITS)
        raise ValueError(f"ttl={text!r}: write numbers with units ({names}), such as '1h30m'")
    sizes = dict(UNITS)
    return sum(float(number) * sizes[unit] for number, unit in PART.findall(text))
