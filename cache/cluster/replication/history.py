"""`History`: the numbered log of one replica, and the results of its recent writes. Pure.

The log keeps only the name of each changed row, with the number of its last change. That is enough to catch
up, which sends rows as they are now, and to heal. The *lineage* tells where each epoch began, so that
two replicas can find out whether one's log is the start of the other's (Kafka, KIP-101).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from cache.cluster.placement.table import version_of
from cache.cluster.replication.messages import LogSnapshot, Position, Replies, WriteId
from cache.store.changes import Change, Mark, mark_of

EMPTY: Final[Position] = 0, 0
UNKNOWN: Final[Position] = -1, 0
"""The positions of a partition that nobody has written to, and of a replica whose rows match no record."""

EPOCHS_MAX: Final = 32
MARK_BYTES: Final = 250
"""The memory of a mark besides its key."""

REPLY_SECONDS: Final = 180.0
"""Seconds for which a result is kept. A call lasts for a minute at most, and so does a frame on its way."""

LARGE_BYTES: Final = 4096
LARGE_SECONDS: Final = 15.0
"""A larger result is kept only this long. After that, a repetition learns that it is lost."""


class _Caller:
    __slots__ = ("heard_at", "low_water", "results")

    def __init__(self, low_water: int, heard_at: float, results: dict[int, bytes | None]) -> None:
        self.low_water, self.heard_at, self.results = low_water, heard_at, results


class History:
    """The past of one replica. Instants are those of the cluster's time.

    Args:
        position: where it begins. It knows nothing of earlier records.
        bytes_max: the bound of the log.
    """

    __slots__ = (
        "_bytes",
        "_callers",
        "_marks",
        "bytes_max",
        "epoch",
        "floor",
        "lineage",
        "number",
        "replies_since",
    )

    def __init__(self, position: Position, now: float, bytes_max: int) -> None:
        self.epoch, self.number = position
        self.lineage = [position]
        """For each epoch: the number after which its records begin."""
        self.floor = self.number
        """The log has all changes after this number."""
        self.replies_since = now
        """The instant from which it has the result of each write."""
        self.bytes_max = bytes_max
        self._marks: dict[Mark, int] = {}
        self._bytes = 0
        self._callers: dict[int, _Caller] = {}

    @property
    def position(self) -> Position:
        """The epoch and the number of the last record."""
        return self.epoch, self.number

    def append(self, epoch: int, changes: Iterable[Change]) -> int:
        """Add a record, and return its number."""
        if epoch != self.epoch:
            self.epoch, self.lineage = (
                epoch,
                [*self.lineage[1 - EPOCHS_MAX :], (epoch, self.number)],
            )
        number = self.number = self.number + 1
        marks = self._marks
        for change in changes:
            if (mark := mark_of(change)) not in marks:
                self._bytes += MARK_BYTES + len(mark[2])
            marks[mark] = number
        if self._bytes > self.bytes_max:
            self.floor = sorted(marks.values())[len(marks) // 2]
            self._keep((mark, at) for mark, at in marks.items() if at > self.floor)
        return number

    def _keep(self, marks: Iterable[tuple[Mark, int]]) -> None:
        self._marks = dict(marks)
        self._bytes = sum(MARK_BYTES + len(mark[2]) for mark in self._marks)

    def has_in_epoch(self, mark: Mark, epoch: int) -> bool:
        """Return whether a record of the current epoch has changed a row."""
        return epoch == self.epoch and self._marks.get(mark, 0) > self.lineage[-1][1]

    def missed_at(self, position: Position) -> list[Mark] | None:
        """Return the rows that a replica lacks, or None if it needs the whole partition."""
        epoch, number = position
        ends = [start for _, start in self.lineage[1:]] + [self.number]
        for (own, start), end in zip(self.lineage, ends, strict=True):
            if own == epoch != UNKNOWN[0] and start <= number <= end:
                return self.changed_after(number)
        return None

    def number_at(self, version: int) -> int:
        """Return the number of the last record under tables up to `version`."""
        starts = (start for epoch, start in self.lineage if version_of(epoch) > version)
        return next(starts, self.number)

    def written_since(self, version: int, shared: int) -> list[Mark] | None:
        """Return the rows written since a split after `version`, or None if the log does not reach back.

        `shared` is the other side's `number_at`. Later records were on their way when the split began.
        """
        if version_of(self.lineage[0][0]) > version or self.lineage[0] == UNKNOWN:
            return None
        return self.changed_after(min(self.number_at(version), shared))

    def changed_after(self, number: int) -> list[Mark] | None:
        """Return the rows of the records after a number, or None if the log does not reach back."""
        return (
            None
            if number < self.floor
            else [mark for mark, at in self._marks.items() if at > number]
        )

    # -- results -------------------------------------------------------------------------------

    def knows(self, caller: int, number: int) -> bool:
        """Return whether a write has run, or has been given up by its caller."""
        known = self._callers.get(caller)
        return known is not None and (number in known.results or number < known.low_water)

    def result_of(self, caller: int, number: int) -> bytes | None:
        """Return the result of a write that it `knows`, or None if that is gone."""
        return self._callers[caller].results.get(number)

    def remember(self, call: WriteId, result: bytes, now: float) -> None:
        """Keep a result, and drop those that their caller has received."""
        known = self._callers.get(call.caller)
        if known is None:
            self._callers[call.caller] = _Caller(call.low_water, now, {call.number: result})
            return
        if call.low_water > known.low_water:
            known.low_water = low_water = call.low_water
            known.results = {
                number: one for number, one in known.results.items() if number >= low_water
            }
        known.results[call.number], known.heard_at = result, now

    def forget_replies(self, now: float) -> None:
        """Drop the results that nobody will ask for."""
        for caller, known in list(self._callers.items()):
            if now - known.heard_at > REPLY_SECONDS:
                del self._callers[caller]
            elif now - known.heard_at > LARGE_SECONDS:
                large = [
                    number for number, one in known.results.items() if len(one or b"") > LARGE_BYTES
                ]
                known.results |= dict.fromkeys(large)

    # -- copies --------------------------------------------------------------------------------

    def export(self) -> LogSnapshot:
        """Return the whole history, for a replica that has caught up."""
        replies = [
            Replies(caller, one.low_water, one.heard_at, dict(one.results))
            for caller, one in self._callers.items()
        ]
        marks = list(self._marks.items())
        return LogSnapshot(
            list(self.lineage), self.number, self.floor, marks, replies, self.replies_since
        )

    def adopt(self, snapshot: LogSnapshot) -> None:
        """Replace this history by the owner's."""
        self.lineage, self.number, self.floor = snapshot.lineage, snapshot.number, snapshot.floor
        self.epoch, self.replies_since = snapshot.lineage[-1][0], snapshot.replies_since
        self._keep(snapshot.marks)
        self._callers = {
            one.caller: _Caller(one.low_water, one.heard_at, one.results)
            for one in snapshot.replies
        }

    def lose_place(self, now: float) -> None:
        """Forget the log and the results, because the rows match none of its records."""
        self._callers, self.replies_since = {}, now
        (self.epoch, self.number), self.lineage, self.floor = UNKNOWN, [UNKNOWN], 0
        self._keep(())
