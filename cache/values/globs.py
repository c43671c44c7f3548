"""Redis-style glob patterns for keys, channels and topics. Pure.

`*` matches any sequence, `?` any character, `[abc]` and `[a-z]` one of the listed characters, and `[^a]` any
other character. A backslash escapes the next character. In key patterns, an unclosed bracket is a literal.
For Redis clients and topics, it opens a class that extends to the end of the pattern.

Matching takes at most O(key length · pattern length), because the text between two stars is an atomic group,
which prevents backtracking.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

from cache.errors import CodecError, ConfigError
from cache.values.codec import decode_key
from cache.values.keys import plain_text

PATTERN_MAX: Final = 1024
"""Maximum characters in a pattern."""

RANGE_CHARACTERS_MAX: Final = 65_536
"""Maximum characters that the ranges of a pattern span. `re.compile` visits each one up to U+FFFF."""

ANY_RUN: Final = "*"


def check_pattern(pattern: str) -> str:
    """Validate a pattern, and return it as exactly `str`.

    Raises:
        ConfigError: the pattern is not text, is empty, is too long, or its ranges are too wide.
    """
    if not isinstance(pattern, str) or not 1 <= len(pattern) <= PATTERN_MAX:
        raise ConfigError(f"match={pattern!r:.80}: must be text of 1 to {PATTERN_MAX} characters")
    check_ranges(pattern, closed_classes=True)
    return plain_text(pattern)


def check_ranges(pattern: str, *, closed_classes: bool = False) -> None:
    """Raise `ConfigError` if the ranges of a pattern would take long to compile."""
    regex = expression(pattern, closed_classes=closed_classes)
    # In the expression, only the hyphen of a range has no backslash.
    parts = re.findall(r"\\?(.)(?:-\\?(.))?", regex, re.DOTALL)
    span = sum(len(range(ord(low), min(ord(high), 0xFFFF) + 1)) for low, high in parts if high)
    if span > RANGE_CHARACTERS_MAX:
        raise ConfigError(
            f"the ranges of pattern {pattern!r:.80} span over {RANGE_CHARACTERS_MAX} characters; use ?"
        )


def key_matcher(pattern: str) -> Callable[[bytes], bool]:
    """Return a predicate that matches `pattern` against the text, bytes or digits of an encoded key."""
    regex = expression(pattern, closed_classes=True)
    text = re.compile(regex, re.DOTALL)
    raw = re.compile(regex.encode("utf-8", "surrogatepass"), re.DOTALL)

    def matches(encoded: bytes) -> bool:
        try:
            key = decode_key(encoded)
        except CodecError:
            return False
        if isinstance(key, bytes):
            return raw.fullmatch(key) is not None
        return text.fullmatch(str(key)) is not None

    return matches


def expression(pattern: str, *, closed_classes: bool = False) -> str:
    """Return the regular expression of a pattern, for `fullmatch` with `DOTALL`.

    With `closed_classes`, an unclosed bracket is a literal.
    """
    runs: list[str] = [""]
    for part in _parts(pattern, closed_classes):
        if part == ANY_RUN:
            runs.append("")
        else:
            runs[-1] += part
    first, *others = runs
    if not others:
        return first
    *middle, last = others
    looked_for = "".join(f"(?>.*?{run})" for run in middle if run)
    return f"{first}{looked_for}.*{last}"


def _parts(pattern: str, closed_classes: bool) -> Iterator[str]:
    """Yield `ANY_RUN`, or the expression of one character."""
    index = 0
    while index < len(pattern):
        character = pattern[index]
        index += 1
        if character == "*":
            yield ANY_RUN
        elif character == "?":
            yield "."
        elif character == "\\" and index < len(pattern):
            yield re.escape(pattern[index])
            index += 1
        elif character == "[" and not closed_classes:
            part, index = _class(pattern, index)
            yield part
        elif character == "[" and (end := _class_end(pattern, index)) > 0:
            yield _class(pattern[index:end], 0)[0]
            index = end + 1
        else:
            yield re.escape(character)


def _class_end(pattern: str, start: int) -> int:
    """Return the index of the bracket that closes a class, or 0 if there is none."""
    index = start
    while index < len(pattern):
        if pattern[index] == "\\":
            index += 1
        elif pattern[index] == "]":
            return index
        index += 1
    return 0


def _class(pattern: str, index: int) -> tuple[str, int]:
    """Return the expression of the class whose first character is at `index`, and the index after it.

    The class ends at a bracket or at the end of the pattern. An empty class matches nothing.
    """
    negated = pattern.startswith("^", index)
    index += negated
    ranges: list[str] = []
    while index < len(pattern) and pattern[index] != "]":
        if pattern[index] == "\\" and index + 1 < len(pattern):
            index += 1
        low = high = pattern[index]
        index += 1
        if pattern.startswith("-", index) and index + 1 < len(pattern):
            high = pattern[index + 1]
            index += 2
        low, high = min(low, high), max(low, high)
        ranges.append(f"{re.escape(low)}-{re.escape(high)}")
    if not ranges:
        return ("." if negated else "(?!)"), index + 1
    return f"[{'^' * negated}{''.join(ranges)}]", index + 1
