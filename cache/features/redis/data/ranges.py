"""Parses the ranges of sorted sets: by rank, by score and by the bytes of members."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from cache.features.collections.rows import SortedSetRows
from cache.features.redis.arguments import SYNTAX, integer
from cache.features.redis.data.items import ranks
from cache.features.redis.numbers import double
from cache.features.redis.replies import ReplyError
from cache.features.redis.values import to_field
from cache.store.items import Item, Scores, Span

RANK, SCORE, LEX = b"byrank", b"byscore", b"bylex"

_ABOVE_ALL: Final = b"\xff"
"""Every stored member begins with a lower byte."""


@dataclass(slots=True)
class ZRange:
    """The arguments of `ZRANGE`. With `reverse`, bounds of scores and of bytes come highest first."""

    first: bytes
    last: bytes
    by: bytes = RANK
    reverse: bool = False
    offset: int = 0
    limit: int = -1
    with_scores: bool = False

    def select(self, members: SortedSetRows) -> list[Item]:
        """Return the members in the range, or raise `ReplyError` if a bound is invalid."""
        if self.by == RANK:
            return members.slice(*ranks(self.first, self.last), reverse=self.reverse)
        bounds = (self.last, self.first) if self.reverse else (self.first, self.last)
        limit = 0 if self.offset < 0 else self.limit
        if self.by == LEX:
            return members.by_name(
                span(*bounds), reverse=self.reverse, offset=self.offset, limit=limit
            )
        return members.by_score(
            scores(*bounds), reverse=self.reverse, offset=self.offset, limit=limit
        )


def range_of(name: bytes, words: list[bytes]) -> ZRange:
    """Parse what follows the keys of `ZRANGE`, or of a command whose name has some of its options."""
    by = next((one for one in (SCORE, LEX) if name.endswith(one)), RANK)
    found = ZRange(words[0], words[1], by, name.startswith(b"zrev"))
    is_general, has_limit, at = name in (b"zrange", b"zrangestore"), False, 2
    while at < len(words):
        option = words[at].lower()
        if option == b"withscores" and name != b"zrangestore":
            found.with_scores = True
        elif option == b"limit" and at + 2 < len(words):
            found.offset, found.limit = integer(words[at + 1]), integer(words[at + 2])
            has_limit, at = found.limit != -1, at + 2
        elif is_general and option == b"rev":
            found.reverse = True
        elif is_general and option in (SCORE, LEX) and found.by == RANK:
            found.by = option
        else:
            raise ReplyError(SYNTAX)
        at += 1
    if has_limit and found.by == RANK:
        raise ReplyError(
            f"{SYNTAX}, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        )
    if found.with_scores and found.by == LEX:
        raise ReplyError(f"{SYNTAX}, WITHSCORES not supported in combination with BYLEX")
    return found


def scores(low: bytes, high: bytes) -> Scores:
    """Parse two scores. One that begins with `(` is excluded."""
    bounds, is_empty = [], False
    for word, inwards in ((low, math.inf), (high, -math.inf)):
        score = double(word.removeprefix(b"("), "ERR min or max is not a float")
        is_empty |= word.startswith(b"(") and score == inwards
        bounds.append(math.nextafter(score, inwards) if word.startswith(b"(") else score)
    return (1, 0) if is_empty else (bounds[0], bounds[1])


def span(low: bytes, high: bytes) -> Span:
    """Parse two members, each `-`, `+`, or after `[` if it is included and `(` if it is not."""
    return _edge(low, b"("), _edge(high, b"[")


def _edge(word: bytes, lies_after: bytes) -> bytes:
    if word in (b"-", b"+"):
        return b"" if word == b"-" else _ABOVE_ALL
    if word[:1] not in (b"(", b"["):
        raise ReplyError("ERR min or max not valid string range item")
    return to_field(word[1:]) + (b"\0" if word[:1] == lies_after else b"")
