"""The arithmetic of `incr`. Pure."""

from __future__ import annotations

import math
import sys

from cache.errors import WrongTypeError
from cache.values.keys import INT64_MIN, add_whole
from cache.values.msgpack_extensions import without_numpy


def check_numbers(delta: object, initial: object) -> tuple[float, float | None]:
    """Return the arguments of `incr` as exactly `int` or `float`, or raise `WrongTypeError`."""
    return _number("delta", delta), None if initial is None else _number("initial", initial)


def add(start: object, delta: float, initial: float | None) -> float:
    """Return the sum. It is a `float` if `delta` or `initial` is one, and otherwise needs an integer."""
    if type(delta) is int and type(initial) is not float:
        return add_whole(start, delta)
    if isinstance(start, bool) or not isinstance(start, (int, float)):
        raise WrongTypeError(f"incr needs a number, the key holds {type(start).__name__}")
    total = float(start) + delta if abs(start) <= sys.float_info.max else math.inf
    if not math.isfinite(total):
        raise WrongTypeError("incr would leave the range of finite numbers; nothing was changed")
    return total


def _number(name: str, given: object) -> float:
    if not isinstance(number := without_numpy(given), (int, float)):
        raise WrongTypeError(f"{name}={given!r:.80}: incr needs an int or a float")
    if isinstance(number, float):
        return float(number)
    if not INT64_MIN <= number <= -INT64_MIN:
        raise WrongTypeError(f"{name}: incr counts with 64 bits; pass a smaller int, or a float")
    return int(number)
