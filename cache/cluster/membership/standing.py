"""`Standing` decides whether a member serves. Calls, `/readyz` and the dashboard all follow it. Pure.

The `write_quorum` and the `read_quorum` are no part of it. Each applies to one kind of call, and all members
lose it at once, so a probe that checked it would let one death take every member out of service.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """The place of one member in its cluster."""

    quorum_count: int
    """The members in view that count towards `member_quorum`."""
    member_quorum: int
    awaits_approval: bool
    """Whether the member has found a cluster that has not admitted it."""

    @property
    def has_quorum(self) -> bool:
        """Whether the `member_quorum` is met. Below it, nobody takes over from a dead member."""
        return self.quorum_count >= self.member_quorum

    def can_spare(self, count: int) -> bool:
        """Return whether the `member_quorum` is still met with `count` members fewer."""
        return self.quorum_count - count >= self.member_quorum

    @property
    def refusal(self) -> str | None:
        """The reason why the member rejects every call, or None if it serves."""
        if self.awaits_approval:
            return "the member waits for approval to join (`cache approve`)"
        if not self.has_quorum:
            return (
                f"{self.quorum_count} of {self.member_quorum} members are in view (member_quorum)"
            )
        return None
