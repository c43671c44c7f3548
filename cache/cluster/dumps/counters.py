"""Decides which partitions reject `incr`, because their dumps are missing. Pure.

A new counter has a later version than the dumped one, so it would replace the dumped sum. So would an
increment of an older dump's sum. A member guards each partition that serves without a replica from the
last run. The guard ends in one of three ways:

* A live member has loaded a whole replica of the partition from the last run. That does not suffice if
  that run has guarded the partition, too, because the dumps of two runs are then needed.
* Live members have searched every folder that may have a dump. A killed member has written none.
* The missing dumps are too old to be loaded.

A dump is outdated if a member stayed after it was written, or if a later run has written a dump. Its replicas
end no guard, and its entries count as absent for increments.

`clear` and `invalidate_tags` raise after they have passed a guarded partition, because they miss its entries.
A guarded partition also rejects an `add` of a number, and ignores `touch` and `persist` of outdated entries.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable, Mapping
from pathlib import PurePath
from typing import Final

from cache.cluster.dumps.messages import GuardState, Share, StartProgress
from cache.cluster.ids import MemberId, parse_address, tagged_hostname
from cache.cluster.membership.members import Member
from cache.cluster.replication.entries import Guarded


def folder_id(member: Member, path: PurePath | None) -> str:
    """Return a name for a member's dump folder that tells hosts and containers apart; empty without one."""
    if path is None:
        return ""
    host = member.host or parse_address(member.address)[0]
    return f"{zlib.crc32(ascii((host, tagged_hostname(member.tags), str(path))).encode()):08x}"


class CounterGuard:
    """One member's knowledge of the partitions whose counters may be in a missing dump."""

    def __init__(self, guarded: Guarded) -> None:
        self.guarded: Final = guarded
        self.folders: set[str] = set()
        """The `folder_id` of each member whose dump may be missing, or its member id if that is unknown."""
        self._spans_runs = False
        self._outdated_before = 0.0
        self._found: dict[float, set[GuardState]] = {}
        """The state in each found dump that has entries, by the agreed time of its writing."""
        self._loaded_at: dict[float, float] = {}
        """The agreed time at which each of those dumps was loaded."""
        self._loaded: set[int] = set()
        """The partitions of which this member has loaded a whole replica since their last loss."""
        self._oldest_dump = math.inf
        """The agreed time of the oldest dump that had such a replica."""
        self._former_ids: set[str] = set()
        """The ids that this member's folder had in earlier containers. Other dumps may expect them."""
        self._folder_of: dict[MemberId, str] = {}
        self._searched: dict[MemberId, tuple[str, ...]] = {}
        """The `GuardState.searched` of each member at the last poll."""

    def state(self, folder: str, *, has_unread_dump: bool) -> GuardState:
        """Return the state of a member with this `folder_id`, for the other members."""
        return GuardState(
            folder=folder,
            guarded=tuple(sorted(self.guarded.partitions)),
            outdated_before=self._outdated_before,
            outdated_hlc=self.guarded.outdated_hlc,
            outdated_load=self.guarded.outdated_load,
            spans_runs=self._spans_runs,
            folders=tuple(sorted(self.folders)),
            loaded=tuple(sorted(self._loaded)),
            is_outdated=self._oldest_dump < self._outdated_before,
            searched=() if has_unread_dump else (folder, *sorted(self._former_ids)),
        )

    def inherited_ids(self, *, is_long_run: bool) -> tuple[str, ...]:
        """Return the former ids that this member's dump passes on to the next container.

        The dump omits them after a run of `tombstone_lifetime`, unless a partition is still guarded. A host
        may get such an id again with another volume, and this folder would then stand for its missing dump.
        """
        return (
            () if is_long_run and not self.guarded.partitions else tuple(sorted(self._former_ids))
        )

    def merge(self, other: GuardState, *, is_starting: bool) -> None:
        """Add the state of another member or of a dump's writer. Only a starting member adopts its guard."""
        if is_starting:
            self.guarded.partitions.update(other.guarded)
        if is_starting or self.guarded.partitions:
            self.folders.update(other.folders)
            self._spans_runs |= other.spans_runs
            self._outdated_before = max(self._outdated_before, other.outdated_before)
            self._outdate(other.outdated_hlc, other.outdated_load)
            for written_at, dumps in self._found.items():
                if written_at < self._outdated_before < self._loaded_at.get(written_at, math.inf):
                    for dump in dumps:
                        self._outdate(dump.last_hlc, dump.last_load)

    def _outdate(self, last_hlc: int, last_load: int) -> None:
        guarded = self.guarded
        guarded.outdated_hlc = max(guarded.outdated_hlc, last_hlc)
        guarded.outdated_load = max(guarded.outdated_load, last_load, last_hlc)

    def note_dump(self, writer: GuardState, written_at: float) -> None:
        """Record the state in a dump that this member has found, and the agreed time of its writing."""
        if writer.last_hlc or writer.last_load:
            self._found.setdefault(written_at, set()).add(writer)
        self.merge(writer, is_starting=True)
        self._spans_runs |= bool(writer.guarded)
        self._former_ids.update((writer.folder, *writer.searched))

    def note_loaded(self, shares: Iterable[Share], written_at: float, now: float) -> None:
        """Record the shares of a dump whose entries have reached their owners. Both times are agreed ones."""
        if written_at in self._found:
            self._loaded_at[written_at] = now
        if whole := {p for share in shares if share.heir is None for p in share.partitions}:
            self._loaded |= whole
            self._oldest_dump = min(self._oldest_dump, written_at)

    def note_lost(self, partitions: Iterable[int]) -> None:
        """Record that these partitions have lost all replicas."""
        self._loaded.difference_update(partitions)

    def note_folder(
        self, member: MemberId, folder: str, is_known: Callable[[MemberId], object]
    ) -> None:
        """Record the `folder_id` of a member, and discard those of the members that are no longer known.

        The first report of a member also removes its `folder` from this member's former ids.
        """
        if member not in self._folder_of:
            self._folder_of = {one: its for one, its in self._folder_of.items() if is_known(one)}
            self._former_ids.discard(folder)  # The id may have moved to another volume.
        self._folder_of[member] = folder

    def expect(self, members: Iterable[MemberId], *, keeps_earlier: bool) -> None:
        """Record that these members may leave dumps. An active guard always keeps the earlier folders."""
        if not (keeps_earlier or self.guarded.partitions):
            self.folders.clear()
        self.folders.update(filter(None, (self._folder_of.get(one, one) for one in members)))

    def begin(self, partitions: Iterable[int], live: Iterable[MemberId]) -> None:
        """Guard `partitions` if the live members have not searched every expected folder."""
        if self._lacks_folder(live):
            self.guarded.partitions.update(partitions)

    def advance(self, reports: Mapping[MemberId, StartProgress], *, may_arrive: bool) -> None:
        """End the guard where possible. `may_arrive` says whether a late dump would still be loaded.

        While a member loads, its dump may still have later sums.
        """
        is_loading = any(one.is_loading for one in reports.values())
        states = {} if is_loading else {member: one.counters for member, one in reports.items()}
        self._searched = {member: one.searched for member, one in states.items()}
        if not may_arrive or not self._lacks_folder(states):
            self.guarded.partitions.clear()
        elif not self._spans_runs:
            loaded = (one.loaded for one in states.values() if not one.is_outdated)
            self.guarded.partitions.difference_update(*loaded)
        self._spans_runs &= bool(self.guarded.partitions)

    def _lacks_folder(self, live: Iterable[MemberId]) -> bool:
        return bool(self.folders.difference(*(self._searched.get(one, ()) for one in live)))
