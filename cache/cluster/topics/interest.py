"""Tracks which members have subscribers of which topics and patterns. Pure.

Every member announces its subscriptions to all others. *A member that has not announced them yet receives
every message*, so that missing knowledge costs traffic but never loses messages.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from cache.cluster.ids import MemberId
from cache.globs import expression

NAMES_MAX: Final = 65_536
"""Maximum number of subscribed topics and patterns per member."""

ROUTES_MAX: Final = 4096
"""Maximum number of topics whose receivers are cached."""

Name = tuple[bool, str]
"""(whether it is a pattern, topic or pattern)."""

Matcher = Callable[[str], object]
"""Returns a true value for a matching topic name."""


def compile_pattern(pattern: str) -> Matcher:
    """Return the matcher for a Redis-style pattern of topic names."""
    return re.compile(expression(pattern), re.DOTALL).fullmatch


class Interest:
    """The subscriber counts of each member."""

    def __init__(self) -> None:
        self._members: dict[MemberId, dict[Name, int] | None] = {}
        self._topics: dict[str, dict[MemberId, int]] = {}
        self._patterns: dict[str, tuple[Matcher, dict[MemberId, int]]] = {}
        self._routes: dict[str, Mapping[MemberId, int]] = {}

    @property
    def members(self) -> list[MemberId]:
        """The current members."""
        return list(self._members)

    @property
    def pattern_count(self) -> int:
        """Number of patterns that have subscribers."""
        return len(self._patterns)

    def join(self, member: MemberId) -> None:
        """Add a member that has not announced its subscriptions yet."""
        self._members.setdefault(member, None)
        self._routes.clear()

    def leave(self, member: MemberId) -> None:
        """Remove a member and its subscriptions."""
        for name in list(self._members.pop(member, None) or ()):
            self._set(member, name, 0)
        self._routes.clear()

    def has_announced(self, member: MemberId) -> bool:
        """Return whether the first announcement of `member` has arrived since it was added."""
        return self._members.get(member) is not None

    def counts_of(self, member: MemberId) -> Mapping[Name, int]:
        """Return the subscriber counts that `member` has announced, by topic or pattern."""
        return self._members.get(member) or {}

    def learn(
        self, member: MemberId, counts: Iterable[tuple[Name, int]], *, is_first: bool
    ) -> bool:
        """Record a member's announcement: a fresh set of counts (`is_first`), or changes to them.

        Returns:
            False if the member is unknown, or if changes arrive before its first announcement.
        """
        known = self._members.get(member)
        if member not in self._members or (known is None and not is_first):
            return False
        if is_first:
            self.leave(member)
            self._members[member] = {}
        for name, count in counts:
            self._set(member, name, count)
        self._routes.clear()
        return True

    def _set(self, member: MemberId, name: Name, count: int) -> None:
        is_pattern, text = name
        if is_pattern:
            if count and text not in self._patterns:
                self._patterns[text] = (compile_pattern(text), {})
            holders = self._patterns[text][1] if text in self._patterns else {}
        else:
            holders = self._topics.setdefault(text, {})
        known = self._members.get(member)
        if count:
            holders[member] = count
            if known is not None:
                known[name] = count
        else:
            holders.pop(member, None)
            if known is not None:
                known.pop(name, None)
        if not holders:
            (self._patterns if is_pattern else self._topics).pop(text, None)

    def receivers(self, topic: str) -> Mapping[MemberId, int]:
        """Return the members that receive a topic's messages, with their known subscriber counts."""
        route = self._routes.get(topic)
        if route is None:
            if len(self._routes) >= ROUTES_MAX:
                self._routes.clear()
            route = self._routes[topic] = self._find(topic)
        return route

    def _find(self, topic: str) -> Mapping[MemberId, int]:
        found: Counter[MemberId] = Counter(self._topics.get(topic, {}))
        for fits, holders in self._patterns.values():
            if fits(topic):
                found.update(holders)
        for member, known in self._members.items():
            if known is None:
                found.setdefault(member, 0)
        return found

    def topics(self) -> dict[str, int]:
        """Return the subscriber count of each topic, excluding pattern subscribers."""
        return {topic: sum(holders.values()) for topic, holders in sorted(self._topics.items())}

    def patterns(self) -> dict[str, int]:
        """Return the subscriber count of each pattern."""
        return {
            pattern: sum(holders.values())
            for pattern, (_, holders) in sorted(self._patterns.items())
        }
