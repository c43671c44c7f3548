"""Decides whether `incr` may create a counter while dumps are missing. Pure.

A new counter has a later version than the dumped one, so it would replace the dumped sum. The guard begins
when a member serves without the only replicas of a partition. It ends in one of three ways:

* Every missing dump has been loaded, or is no longer awaited.
* All hosts are back. The awaited names include members that have written no dump.
* A member has loaded dumps that have all partitions, unless an earlier run has already served without them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from cache.cluster.dumps.awaited import AwaitedDumps, dump_name
from cache.cluster.dumps.messages import StartProgress
from cache.cluster.ids import parse_address, tagged_hostname
from cache.cluster.membership.members import Member

EARLIER_RUN: Final = "earlier run/"
"""Stands for the dumps that an earlier run already lacked. No file has such a name."""


class CounterGuard:
    """One member's knowledge of the missing dumps that may have the sums of counters.

    Args:
        awaited: the dumps that may still arrive.
        on_change: receives `is_active` whenever it may have changed.
    """

    def __init__(self, awaited: AwaitedDumps, on_change: Callable[[bool], None]) -> None:
        self.needed: frozenset[str] = frozenset()
        """The names of the dumps that were missing when the guard began."""
        self.hosts = Counter[str]()
        """The `census` of the members whose dumps may be awaited; empty if unknown."""
        self._awaited = awaited
        self._on_change = on_change

    @property
    def is_active(self) -> bool:
        """Whether increments of absent keys are rejected."""
        return bool(self.needed)

    def expect(self, members: Iterable[Member]) -> None:
        """Record that these members may leave dumps."""
        self.hosts |= census(members)

    def discard_hosts(self) -> None:
        """Expect no host of an earlier run any longer, unless the guard waits for one."""
        if not self.is_active:
            self.hosts.clear()

    def merge(self, needed: Iterable[str], hosts: Mapping[str, int]) -> None:
        """Add the knowledge of another member, or of a dump's writer."""
        self.hosts |= Counter(hosts)
        self._set_needed(self.needed.union(needed))

    def begin(self, live: Sequence[Member], now: float) -> None:
        """Guard the counters, because the missing dumps may have the only replicas of a partition."""
        self._set_needed(self.needed | self._missing(live, now))

    def advance(self, live: Sequence[Member], reports: Sequence[StartProgress], now: float) -> None:
        """End the guard if possible. `reports` come from all data members, and none of them is loading."""
        is_complete = any(
            one.was_last and not self.needed.isdisjoint(one.loaded) for one in reports
        )
        if (is_complete and EARLIER_RUN not in self.needed) or not self._missing(live, now):
            self._set_needed(frozenset())

    def _missing(self, live: Sequence[Member], now: float) -> set[str]:
        """Return the awaited dumps of the members that are gone, or none if all hosts are back."""
        if self.hosts and self.hosts <= census(live):
            return set()
        return self._awaited.names(now) - {dump_name(one.id) for one in live}

    def _set_needed(self, needed: frozenset[str]) -> None:
        self.needed = needed
        self._on_change(self.is_active)


def census(members: Iterable[Member]) -> Counter[str]:
    """Count the data members of each host, and separately its containers.

    Dumps can still be missing while any count is lower than in the last run. Members alone would not show
    that, because a container that starts another worker would replace an absent container. Names cannot be
    compared, because a new container has a new hostname.
    """
    places = [
        (one.host or parse_address(one.address)[0], tagged_hostname(one.tags))
        for one in members
        if one.holds_data
    ]
    containers = Counter(f"{host} containers" for host, _ in dict.fromkeys(places))
    return Counter(host for host, _ in places) + containers
