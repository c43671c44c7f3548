"""The session of one node with one group: numbers of commands, and until when it certainly lives. Pure.

A command keeps its number however often it is sent, and is *over* when its caller has an answer or has
given up. Each command tells the group up to which number all are over: what comes late with such a number
is not applied any more.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

KEEP_ALIVES: Final = 3
"""Keep-alives in the time that a session lives without one."""


@dataclass(slots=True)
class Session:
    """A session that a group opened."""

    number: int
    confirmed_at: float
    """When the last command or sign of life that was confirmed had been *sent*."""
    sequence: int = 0
    pending: dict[int, None] = field(default_factory=dict)
    """Commands that are not over, in order."""
    group: bytes = b""
    """Which of all groups of that name opened it: another one may give the same number."""
    is_kept: bool = False
    """Whether something ever depended on it, so that a task looks after it."""
    is_needed: bool = False
    """Whether something depends on it now."""

    def is_over(self, now: float, ttl: float) -> bool:
        """Return whether the node must not use the session any more.

        An idle session is given up when its keep-alive is due. So a call never begins in a session that is
        about to expire.
        """
        is_idle = not self.is_needed and not self.pending
        return now >= self.confirmed_at + (ttl / KEEP_ALIVES if is_idle else ttl)

    def begin(self) -> int:
        """Return the number of a new command."""
        self.sequence += 1
        self.pending[self.sequence] = None
        return self.sequence

    def end(self, sequence: int) -> None:
        """The command is over."""
        del self.pending[sequence]

    @property
    def answered(self) -> int:
        """All commands up to this one are over."""
        return next(iter(self.pending), self.sequence + 1) - 1

    def confirm(self, sent_at: float) -> None:
        """The group took in what was sent then; the session lives on from there, or longer."""
        self.confirmed_at = max(self.confirmed_at, sent_at)
