"""Decides whether `incr` may create a counter while dumps are missing. Pure.

A new counter has a later version than the dumped one, so it would replace the dumped sum. The guard begins
when a member serves without the only replicas of a partition. It ends in one of three ways:

* Every missing dump has been loaded, or is no longer awaited.
* Every folder that could have such a dump is back, and empty. A killed member has written no dump.
* A member has loaded dumps that have all partitions, unless an earlier run has already served without them.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import Final

from cache.cluster.dumps.awaited import AwaitedDumps, dump_name
from cache.cluster.dumps.messages import StartProgress
from cache.cluster.ids import MemberId, parse_address, tagged_hostname
from cache.cluster.membership.members import Member

EARLIER_RUN: Final = "earlier run/"
"""Stands for the dumps that an earlier run already lacked. No file has such a name."""


def folder_id(member: Member, path: PurePath | None) -> str:
    """Return a name for a member's dump folder that tells hosts and containers apart; empty without one."""
    if path is None:
        return ""
    place = (
        member.host or parse_address(member.address)[0],
        tagged_hostname(member.tags),
        str(path),
    )
    return f"{zlib.crc32(ascii(place).encode()):08x}"


class CounterGuard:
    """One member's knowledge of the missing dumps that may have the sums of counters.

    Args:
        awaited: the dumps that may still arrive.
        on_change: receives `is_active` whenever it may have changed.
    """

    def __init__(self, awaited: AwaitedDumps, on_change: Callable[[bool], None]) -> None:
        self.needed: frozenset[str] = frozenset()
        """The names of the dumps that were missing when the guard began."""
        self.folders: set[str] = set()
        """The `folder_id` of each member whose dump may be awaited; empty if unknown."""
        self._folder_of: dict[MemberId, str] = {}
        self._searched: set[MemberId] = set()
        """The members whose folders had no dump at the last poll."""
        self._awaited = awaited
        self._on_change = on_change

    @property
    def is_active(self) -> bool:
        """Whether increments of absent keys are rejected."""
        return bool(self.needed)

    def note_folder(
        self, member: MemberId, folder: str, is_known: Callable[[MemberId], object]
    ) -> None:
        """Record the `folder_id` of a member, and discard those of the members that are no longer known."""
        if member not in self._folder_of:
            self._folder_of = {one: its for one, its in self._folder_of.items() if is_known(one)}
        self._folder_of[member] = folder

    def expect(self, members: Iterable[MemberId]) -> None:
        """Record that these members may leave dumps. An unknown folder never counts as back."""
        self.folders.update(filter(None, (self._folder_of.get(one, one) for one in members)))

    def discard_folders(self) -> None:
        """Expect no folder of an earlier run any longer, unless the guard waits for one."""
        if not self.is_active:
            self.folders.clear()

    def merge(self, needed: Iterable[str], folders: Iterable[str]) -> None:
        """Add the knowledge of another member, or of a dump's writer."""
        self.folders.update(folders)
        self._set_needed(self.needed.union(needed))

    def begin(self, live: Sequence[MemberId], now: float) -> None:
        """Guard the counters, because the missing dumps may have the only replicas of a partition."""
        self._set_needed(self.needed | self._missing(live, now))

    def advance(self, reports: Mapping[MemberId, StartProgress], now: float) -> None:
        """End the guard if possible. `reports` has every data member, or none if one may be loading."""
        self._searched = {member for member, one in reports.items() if not one.is_folder_busy}
        loaded = {name for one in reports.values() if one.was_last for name in one.loaded}
        is_complete = bool(loaded & self.needed) and EARLIER_RUN not in self.needed
        if reports and (is_complete or not self._missing(list(reports), now)):
            self._set_needed(frozenset())

    def _missing(self, live: Sequence[MemberId], now: float) -> set[str]:
        """Return the awaited dumps of the members that are gone, or none if all folders are back."""
        searched = {self._folder_of.get(one) for one in self._searched.intersection(live)}
        if self.folders and self.folders <= searched:
            return set()
        return self._awaited.names(now) - set(map(dump_name, live))

    def _set_needed(self, needed: frozenset[str]) -> None:
        self.needed = needed
        self._on_change(self.is_active)
