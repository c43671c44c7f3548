"""Decides whether a dump may be loaded. Pure.

A dump may hold a key that was deleted later. It is valid while the cluster has the tombstones of all deletes
since it was written. Members discard a tombstone after `tombstone_lifetime`, but downtime does not count,
because dumps contain tombstones. Dumps therefore stay valid through hours of downtime, whichever host starts
first. A dump written more than `tombstone_lifetime` before the other members stopped is invalid.

A start renews the tombstones of this history, because other hosts may start later. Short runs would renew
them without end, so the history is cut whenever their running times add up to `tombstone_lifetime`.

The history consists of durations, which are exact within one boot. After a reboot they depend on a wall
clock, which may be wrong. A `Span` therefore describes the same history in times that most hosts had chosen.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, NamedTuple

BOOT_TOLERANCE: Final = 60.0
"""Seconds by which the wall clocks of hosts may differ after a reboot, and still confirm each other."""

PAIR_TOLERANCE: Final = 2.0
"""Seconds by which the clocks of only two hosts may differ, because no third one says which is better."""


class Runs(NamedTuple):
    """The runs of a cluster since its delete history was last cut."""

    seconds: float = 0.0
    """The time from that cut to the end of the last run, including downtime."""
    lived: float = 0.0
    """The sum of their running times."""
    cut_timestamp: int = 0
    """The latest timestamp at that cut."""
    history_timestamp: int = 0
    """The latest timestamp at the cut before it. All deletes of the history have later ones.

    No duration can replace it, because timestamps jump when a clock is set.
    """


class AgreedTime(NamedTuple):
    """A Unix time that most hosts had chosen, or a lower bound of it."""

    time: float
    is_exact: bool = True


class Span(NamedTuple):
    """A delete history in agreed time."""

    since: AgreedTime
    """The time from which all tombstones exist."""
    until: AgreedTime
    """The time at which the last run stopped."""
    cut_at: AgreedTime
    """The time of the last cut, see `Runs`. The next cut moves `since` to this time."""
    is_needed: bool = True
    """Whether the durations of the history include a downtime that an unconfirmed clock has measured."""


@dataclass(frozen=True, slots=True)
class DeleteHistory:
    """The period for which the cluster has the tombstones of all deletes.

    Args:
        began_at: the instant at which the cluster started.
        before: seconds before that in which no tombstone was discarded; infinite without earlier runs.
        downtime: the age of the latest dump at the start; 0 without one.
        runs: the earlier runs, according to the latest dump.
        span: the history of the earlier runs in agreed time; None if no majority has confirmed a time.
    """

    began_at: float = -math.inf
    before: float = 0.0
    downtime: float = 0.0
    runs: Runs = Runs()  # noqa: RUF009  # It is immutable.
    span: Span | None = None

    @property
    def is_known(self) -> bool:
        """Whether the member has learned when its cluster started."""
        return self != DeleteHistory()

    def after_stall(self, now: float, seconds: float) -> DeleteHistory:
        """Return the history of a member that keeps its entries after a stall of `tombstone_lifetime`.

        The stall counts as downtime. A dump from that time has later writes and deletes than the member, so
        it must stay valid. Earlier dumps are invalid, because the member's tombstones have expired.
        """
        return DeleteHistory(now, seconds, seconds, self.runs) if self.is_known else self

    def began_stale(self, remembered_since: float) -> bool:
        """Return whether the first dumps are older than the deletes that a later one remembers."""
        return self.began_at - self.downtime < remembered_since < self.began_at

    def reach(self, now: float, lifetime: float) -> float:
        """Return the seconds before `now` for which all tombstones exist, given their `lifetime`."""
        lived = max(0.0, now - self.began_at)
        return lived + self.before if lived < lifetime else lifetime

    def span_at(self, now: float, lifetime: float, agreed: float | None) -> Span | None:
        """Return `span` for the header of a dump. `agreed` is the time, if most hosts have chosen it.

        None means that no time is known, or that `agreed` and the durations give the span. A span also ends
        if the agreed time has moved back, because later dumps would seem to precede it.
        """
        span, lived = self.span, now - self.began_at
        if span is None:
            return None
        is_long = lived >= lifetime
        if agreed is None:
            until = AgreedTime(span.until.time + lived, is_exact=False)
        elif span.is_needed and not is_long and agreed >= span.until.time:
            until = AgreedTime(agreed)
        else:
            return None
        if is_long:
            return Span(until._replace(time=until.time - lifetime), until, until, is_needed=False)
        if self.runs.lived + lived < lifetime:
            return span._replace(until=until)
        since = AgreedTime(max(span.since.time, span.cut_at.time), span.cut_at.is_exact)
        return Span(since, until, until, span.is_needed)

    def since(
        self, now: float, lifetime: float, agreed: float, *, is_age_exact: bool
    ) -> AgreedTime | None:
        """Return the time from which all tombstones exist, or None if the caller must use `reach` instead.

        Args:
            now: the instant at which the dump's entries arrive.
            lifetime: `tombstone_lifetime`.
            agreed: the cluster's present time. It bounds the result, in case it has moved back.
            is_age_exact: whether no unconfirmed wall clock has measured the age of the dump.
        """
        span, lived = self.span, now - self.began_at
        if span is None:
            return None
        if lived < lifetime:
            return span.since if span.is_needed or not is_age_exact else None
        earliest = min(span.until.time + lived, agreed) - lifetime
        return None if is_age_exact else AgreedTime(earliest, is_exact=False)

    def to_pass_on(self, now: float, lifetime: float, timestamp: int) -> tuple[float, Runs]:
        """Return `reach` and `runs` for the header of a dump. `timestamp` is its writer's latest one."""
        reach, lived, runs = self.reach(now, lifetime), max(0.0, now - self.began_at), self.runs
        runs = runs._replace(seconds=runs.seconds + self.downtime + lived, lived=runs.lived + lived)
        if runs.lived < lifetime:
            return reach, runs
        return min(reach, runs.seconds), Runs(
            cut_timestamp=timestamp, history_timestamp=runs.cut_timestamp
        )


class Stop(NamedTuple):
    """The end of a run, as one dump describes it. See `DeleteHistory`."""

    age: float = 0.0
    remembered: float = math.inf
    runs: Runs = Runs()
    span: Span | None = None


def history_at_start(now: float, stops: Collection[Stop]) -> DeleteHistory:
    """Return the history of a cluster that starts `now` with the dumps of these stops.

    The latest dump decides, because the cluster kept running after a much older one was written.
    """
    latest = min(stops, key=lambda one: one[:3], default=Stop())
    by_span = [(one.span, one) for one in stops if one.span is not None]
    if len(by_span) == len(stops) and any(span.is_needed for span, _ in by_span):
        *earlier, (_, last) = sorted(by_span, key=lambda pair: pair[0].until)
        if all(span.until.is_exact for span, _ in earlier):
            latest = last
    return DeleteHistory(now, latest.age + latest.remembered, latest.age, latest.runs, latest.span)


def clock_error(others: Collection[float]) -> float | None:
    """Return the seconds by which this host's clock is ahead of the majority; None without a majority.

    `others` has the seconds by which it is ahead of each other host. A majority needs at least two hosts.
    """
    if len(others) < 2:
        return 0.0 if any(abs(ahead) <= PAIR_TOLERANCE for ahead in others) else None
    votes = sorted([0.0, *others])
    median = votes[len(votes) // 2]
    count = sum(abs(vote - median) <= BOOT_TOLERANCE for vote in votes)
    return median if 2 * count > len(votes) else None
