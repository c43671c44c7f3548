"""Parses the options of commands, with the error texts of Redis.

Wall-clock instants become durations here. `now` is the wall clock of the member that received the command.
"""

from __future__ import annotations

import math
from typing import Final

from msgspec import Struct

from cache.features.redis.numbers import NOT_WHOLE, double, whole_number
from cache.features.redis.replies import ReplyError
from cache.values.keys import INT64_MAX, INT64_MIN

SYNTAX: Final = "ERR syntax error"

DATABASES: Final = 16
"""Number of databases for `SELECT`, the default of Redis."""

UNITS: Final = {b"EX": (1000, False), b"PX": (1, False), b"EXAT": (1000, True), b"PXAT": (1, True)}
"""For each expiry option: milliseconds per unit, and whether the amount is an instant."""


class SetOptions(Struct, frozen=True, kw_only=True):
    """The options of `SET`."""

    condition: str = ""
    """NX, XX or nothing."""
    wants_old: bool = False
    keep_ttl: bool = False
    ttl: float | None = None
    """Time to live in seconds, possibly negative; None for no expiry."""


PLAIN: Final = SetOptions()


class ScanOptions(Struct, frozen=True, kw_only=True):
    """The options of `SCAN`."""

    pattern: bytes | None = None
    count: int = 10
    type: bytes | None = None


def integer(word: bytes) -> int:
    """Parse a 64-bit integer.

    Raises:
        CommandError: `word` is not such an integer.
    """
    number = whole_number(word)
    if number is None:
        raise ReplyError(NOT_WHOLE)
    return number


def set_options(words: list[bytes], now: float) -> SetOptions:
    """Read the options of `SET`.

    Raises:
        CommandError: the options are invalid or conflict.
    """
    condition, wants_old, keep_ttl = "", False, False
    expiry: tuple[bytes, bytes] | None = None
    at = 0
    while at < len(words):
        word = words[at].upper()
        if word in (b"NX", b"XX") and condition in ("", word.decode()):
            condition = word.decode()
        elif word == b"GET":
            wants_old = True
        elif word == b"KEEPTTL" and expiry is None:
            keep_ttl = True
        elif word in UNITS and not keep_ttl and expiry is None and at + 1 < len(words):
            expiry = (word, words[at + 1])
            at += 1
        else:
            raise ReplyError(SYNTAX)
        at += 1
    ttl = None if expiry is None else time_to_live(*expiry, now, "set")
    return SetOptions(condition=condition, wants_old=wants_old, keep_ttl=keep_ttl, ttl=ttl)


def getex_options(words: list[bytes], now: float) -> tuple[bool, float | None]:
    """Read the options of `GETEX`: whether the expiry changes, and the new time to live.

    Raises:
        CommandError: the options are invalid or conflict.
    """
    match [words[0].upper(), *words[1:]] if words else []:
        case []:
            return False, None
        case [b"PERSIST"]:
            return True, None
        case [unit, amount] if unit in UNITS:
            return True, time_to_live(unit, amount, now, "getex")
        case _:
            raise ReplyError(SYNTAX)


def time_to_live(unit: bytes, amount: bytes, now: float, command: str) -> float:
    """Return the seconds of an option such as `EX 5`; negative for an instant in the past.

    Raises:
        CommandError: `amount` is not a positive integer, or is too large.
    """
    return _seconds(unit, amount, now, command, least=1)


def expiry_of(unit: bytes, amount: bytes, now: float, command: str) -> float:
    """Return the seconds of an `EXPIRE`-family command, which may be negative.

    Raises:
        CommandError: `amount` is not an integer, or is too large.
    """
    return _seconds(unit, amount, now, command, least=INT64_MIN)


def _seconds(unit: bytes, amount: bytes, now: float, command: str, *, least: int) -> float:
    scale, is_instant = UNITS[unit]
    number = integer(amount)
    milliseconds = number * scale
    beyond = INT64_MAX if is_instant else INT64_MAX - int(now * 1000)
    if number < least or not INT64_MIN <= milliseconds <= beyond:
        raise ReplyError(f"ERR invalid expire time in '{command}' command")
    seconds = milliseconds / 1000
    return seconds - now if is_instant else seconds


def expire_condition(words: list[bytes]) -> str:
    """Return the options of `EXPIRE` (NX, XX, GT, LT), joined by spaces.

    Raises:
        CommandError: an option is unknown, or the options conflict.
    """
    given: dict[str, None] = {}
    for word in words:
        option = word.upper()
        if option not in (b"NX", b"XX", b"GT", b"LT"):
            raise ReplyError(f"ERR Unsupported option {word.decode(errors='replace')}")
        given[option.decode()] = None
    if "NX" in given and len(given) > 1:
        raise ReplyError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if "GT" in given and "LT" in given:
        raise ReplyError("ERR GT and LT options at the same time are not compatible")
    return " ".join(given)


def scan_options(words: list[bytes]) -> ScanOptions:
    """Read the options of `SCAN`.

    Raises:
        CommandError: an option is unknown, or COUNT is not a positive integer.
    """
    pattern, count, kind = None, 10, None
    if len(words) % 2:
        raise ReplyError(SYNTAX)
    for option, word in zip(words[::2], words[1::2], strict=True):
        match option.upper():
            case b"MATCH":
                pattern = word
            case b"COUNT":
                count = integer(word)
                if count < 1:
                    raise ReplyError(SYNTAX)
            case b"TYPE":
                kind = word.lower()
            case _:
                raise ReplyError(SYNTAX)
    return ScanOptions(pattern=pattern, count=count, type=kind)


def cursor_of(word: bytes) -> int:
    """Parse the cursor of a scan, or raise `ReplyError`."""
    if not word.isdigit() or len(word) > 20 or int(word) >> 64:
        raise ReplyError("ERR invalid cursor")
    return int(word)


def database_of(word: bytes) -> int:
    """Parse the index of a database, or raise `ReplyError`."""
    if not 0 <= (index := integer(word)) < DATABASES:
        raise ReplyError("ERR DB index is out of range")
    return index


def copy_options(words: list[bytes]) -> tuple[int | None, bool]:
    """Read the options of `COPY`: the other database, and whether it replaces a key."""
    database, replaces, options = None, False, iter(words)
    for option in options:
        if option.upper() == b"REPLACE":
            replaces = True
        elif option.upper() == b"DB" and (index := next(options, None)) is not None:
            database = database_of(index)
        else:
            raise ReplyError(SYNTAX)
    return database, replaces


def timeout_of(word: bytes) -> float:
    """Parse the seconds of a blocking command, where 0 means for ever, or raise `ReplyError`."""
    seconds = double(word, "ERR timeout is not a float or out of range")
    if seconds < 0:
        raise ReplyError("ERR timeout is negative")
    return seconds or math.inf


def check_flush(words: list[bytes]) -> None:
    """Raise `ReplyError` unless `FLUSHDB` or `FLUSHALL` has at most `ASYNC` or `SYNC`."""
    if len(words) > 2 or (len(words) == 2 and words[1].upper() not in (b"ASYNC", b"SYNC")):
        raise ReplyError(SYNTAX)
