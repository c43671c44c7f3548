"""Configurations of a group: majorities, joint changes, and the configuration at each index. Pure.

A change of voters goes through a *joint* configuration, in which both the old and the new voters have to
agree (paper §6). A configuration takes effect as soon as it is in the log, and truncation rolls it back.
A change begins only after the previous one is committed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from enum import Enum, auto

from cache.cluster.raft.messages import (
    Configuration,
    EntryKind,
    LogEntry,
    ReplicaId,
    Snapshot,
    decode_members,
)


class VoteResult(Enum):
    """The result of counting votes."""

    WON = auto()
    LOST = auto()
    OPEN = auto()


def halves(members: Configuration) -> tuple[tuple[str, ...], ...]:
    """Return the sets of voters that each have to agree: one, or two while a change is joint."""
    return (members.voters, members.outgoing) if members.outgoing else (members.voters,)


def is_voter(members: Configuration, replica: str) -> bool:
    """Return whether a replica votes, in either half."""
    return replica in members.voters or replica in members.outgoing


def everyone(members: Configuration) -> tuple[ReplicaId, ...]:
    """Return all replicas, each once, voters first."""
    named = dict.fromkeys((*members.voters, *members.outgoing, *members.learners))
    return tuple(ReplicaId(replica) for replica in named)


def agreed(members: Configuration, value_of: Callable[[str], float]) -> float:
    """Return the highest value that a majority of each half has reached; minus infinity without voters."""
    return min(_majority(half, value_of) for half in halves(members))


def _majority(voters: tuple[str, ...], value_of: Callable[[str], float]) -> float:
    if not voters:
        return float("-inf")
    values = sorted((value_of(voter) for voter in voters), reverse=True)
    return values[len(voters) // 2]


def quorum(members: Configuration, rank_of: Callable[[str], tuple[float, float]]) -> set[str]:
    """Return a majority of each half: the voters with the lowest ranks, and those that tie with them."""
    chosen: set[str] = set()
    for half in halves(members):
        highest = sorted(map(rank_of, half))[len(half) // 2]
        chosen.update(voter for voter in half if rank_of(voter) <= highest)
    return chosen


def count(members: Configuration, votes: Mapping[ReplicaId, bool]) -> VoteResult:
    """Return the result of an election with `votes`. Only those of voters count."""
    granted = agreed(members, lambda voter: votes.get(ReplicaId(voter)) is True)
    possible = agreed(members, lambda voter: votes.get(ReplicaId(voter)) is not False)
    if granted == 1:
        return VoteResult.WON
    return VoteResult.OPEN if possible == 1 else VoteResult.LOST


def joint(now: Configuration, voters: tuple[str, ...], learners: tuple[str, ...]) -> Configuration:
    """Return the first step from the configuration `now` to the given one: joint if the voters change."""
    if sorted(now.voters) == sorted(voters):
        return Configuration(voters, (), learners)
    return Configuration(voters, now.voters, learners)


def settled(members: Configuration) -> Configuration:
    """Return the configuration that ends the joint configuration `members`."""
    return Configuration(members.voters, (), members.learners)


class Changes:
    """The history of configurations since the latest snapshot."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._history: list[tuple[int, Configuration]] = [(snapshot.index, snapshot.members)]

    @property
    def current(self) -> Configuration:
        """The current configuration: the latest one in the log, committed or not (§6)."""
        return self._history[-1][1]

    @property
    def index(self) -> int:
        """Index of the entry with the current configuration."""
        return self._history[-1][0]

    def at(self, index: int) -> Configuration:
        """Return the configuration at `index`."""
        return next(members for since, members in reversed(self._history) if since <= index)

    def since(self, index: int) -> Iterator[Configuration]:
        """Yield the configuration at `index` and all later ones."""
        for place, (_, members) in enumerate(self._history):
            if place + 1 == len(self._history) or self._history[place + 1][0] > index:
                yield members

    def take(self, entry: LogEntry) -> None:
        """Record an appended entry if it is a configuration."""
        if entry.kind is EntryKind.MEMBERS:
            self._history.append((entry.index, decode_members(entry.data)))

    def truncate(self, last: int) -> None:
        """Roll back the configurations above `last`."""
        while self._history[-1][0] > last and len(self._history) > 1:
            self._history.pop()

    def compact(self, through: int) -> None:
        """Discard the configurations that precede the one at `through`."""
        while len(self._history) > 1 and self._history[1][0] <= through:
            del self._history[0]

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the history with the configuration of a leader's snapshot."""
        self._history = [(snapshot.index, snapshot.members)]
