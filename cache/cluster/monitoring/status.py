"""`HostStatus`: all that one host says about itself. Every page and command is built from these. Pure.

Times are Unix seconds, durations seconds, and sizes bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, TypedDict, TypeVar

import msgspec
from msgspec import Meta

from cache.cluster.ids import Address
from cache.cluster.monitoring.histogram import BOUNDS
from cache.errors import RemoteProtocolError

R = TypeVar("R")

Json = dict[str, Any]  # Any: JSON values

NUMBER_MAX: Final = 2**63 - 1
"""The limit of all numbers. It excludes infinity and NaN, which JSON lacks, and keeps sums finite."""

RECENT: Final = 600.0
"""Seconds for which a death, a loss or a healed split stays in the overview."""

STEP: Final = 5
"""Seconds between two samples of the counts. All members number their steps alike."""

STEPS: Final = 120
"""Number of steps that are remembered."""


Count = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
Seconds = Annotated[float, Meta(ge=0, le=NUMBER_MAX)]
Histogram = Annotated[list[Count], Meta(min_length=len(BOUNDS) + 1, max_length=len(BOUNDS) + 1)]

TrendStep = tuple[Count, Histogram, dict[str, tuple[Count, Count]]]
"""The number of a step, the durations of its calls, and by map the reads that the host made and served."""


class HostStatus(TypedDict):
    """`inspect("host")`: the present state of a member, or of a host without `peers`."""

    id: str
    now: Seconds
    application: str
    version: str
    pid: Count | None
    uptime: Seconds
    readings: Readings
    recent: Measurements
    store: StoreStatus
    workers: list[WorkerStatus] | None
    """None for a member that has no workers, because it runs alone or inside its application."""
    members: Annotated[list[ListedMember], Meta(min_length=1)]
    """The live members as this one sees them, oldest first."""
    cluster: ClusterStatus
    groups: dict[str, GroupStatus]
    events: list[EventFacts]
    """Newest first."""


class Readings(TypedDict):
    """The running counts and the gauges. `inspect("metrics")` has only these."""

    name: str
    counters: dict[str, float]
    gauges: dict[str, float]
    maps: dict[str, MapCounts]
    functions: list[FunctionCounts]
    durations: list[tuple[str, str, Histogram, Seconds]]
    """Map, "read" or "write", histogram, and the sum of the durations."""


class MapCounts(TypedDict):
    """The calls of one map, and its size."""

    hits: Count
    misses: Count
    sets: Count
    deletes: Count
    evicted: Count
    entries: Count
    memory: Count
    limit: Annotated[float, Meta(ge=0, le=NUMBER_MAX)] | None


class FunctionCounts(TypedDict):
    """The calls of one cached function."""

    map: str
    name: str
    hits: Count
    misses: Count
    loads: Count
    errors: Count
    load_seconds: Seconds


MapField = Literal["hits", "misses", "sets", "deletes", "evicted", "entries", "memory"]
FunctionField = Literal["hits", "misses", "loads", "errors", "load_seconds"]


class MapSample(MapCounts):
    """One map in `Measurements`."""

    durations: Annotated[list[Histogram], Meta(min_length=2, max_length=2)]
    """The histograms of reads and of writes that the member has served as the owner."""


class Measurements(TypedDict):
    """The calls of the last `seconds`."""

    seconds: Seconds
    maps: dict[str, MapSample]
    hot: list[tuple[str, bytes, Count]]
    """Map, key, and how many of the sampled reads were for that key."""
    slow: list[tuple[str, bytes, Seconds, bool]]
    """Map, key, its longest call, and whether that was a read."""
    trends: list[TrendStep]


class StoreStatus(TypedDict):
    """The store of a host."""

    folder: str
    """Empty if it is in a process's memory, or no call has begun it yet."""
    memory: Count
    memory_limit: Count | None
    counted: Count
    """The bytes that count towards the limit, with the unused parts of the files."""
    is_full: bool
    entries: Count
    evicted: Count
    expired: Count
    queued: Count
    outlasts_processes: bool
    backed: list[str]
    failing: list[str]
    full_queues: list[str]
    """The maps that write to a database, those whose writes fail, and those whose queue is full."""


class WorkerStatus(TypedDict):
    """A process of the application."""

    pid: Count
    since: Seconds
    died_at: Seconds | None


class MemberIdentity(TypedDict):
    """The name and the place of a member."""

    name: str
    address: Address
    zone: str | None
    host: str | None


class ListedMember(MemberIdentity):
    """A row of `inspect("members")`."""

    id: str
    state: str
    leaving: bool
    lag: Seconds
    seniority: int
    owned: Count
    copies: Count
    tags: dict[str, str]
    is_coordinator: bool
    holds_data: bool


class ClusterStatus(TypedDict):
    """The quorums and the replicas, as one member sees them. A host without `peers` has one partition."""

    is_one_host: bool
    births: list[Count]
    """The ids of the occasions on which partitions began empty. It is empty while there is no table."""
    admit: str
    refusal: str | None
    """Why the member rejects every call."""
    closed_ports: list[str]
    """The settings whose addresses another program has."""
    redis_move: tuple[bool, str] | None
    """While the Redis databases of an older release do not serve: whether their move is refused, and why."""
    absent_voters: list[str]
    """The addresses that have a vote, and no running member."""
    member_quorum: Count
    min_members: Count
    replica_quorum: tuple[Count, str]
    """The higher one of `read_quorum` and `write_quorum`, and its name."""
    table: str
    """A text that changes with the partition table and with the live members."""
    partitions: Count
    wanted: Count
    possible: Count
    """The replicas of each partition that the members can hold, up to `wanted`."""
    missing: Count
    unheld: Count
    """Partitions without a live replica."""
    unfinished: dict[str, Count]
    """The counts of `NodeStats` that keep the member from being settled."""
    dropped: Count
    """The keys that it has recently dropped, because the smaller side of a split wrote them."""


class GroupStatus(TypedDict):
    """The fields of `GroupInfo` that an observer reads."""

    uuid: str
    halted: str | None
    role: str | None
    leader: str
    term: Count
    commit: Count
    voters: list[str]
    gone: list[str]
    lag: dict[str, int]
    waits_for: str
    shared_log: str


class EventFacts(TypedDict):
    """A change of the members or the partitions. `events.py` has its words."""

    id: int
    kind: Literal["started", "joined", "left", "died", "lost", "healed", "emptied"]
    at: Seconds
    ended_at: Seconds | None
    """The time at which the partitions had settled again."""
    members: list[MemberIdentity]
    cause: Literal["", "replaced", "refused", "reported", "silent", "cut off", "store"]
    silence: Seconds
    owned: Count
    copies: Count
    """The partitions that a departed member owned, and all that it held or that a new one has received."""
    partitions: list[Count]
    """Those that were lost."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Picture:
    """The status of each host, from one round of requests."""

    seed: HostStatus
    """That of the member which has listed the others."""
    hosts: Mapping[str, HostStatus]
    addresses: Mapping[str, Address]
    """The valid statuses, oldest member first, and the addresses from which they came, by id."""
    unreadable: Mapping[str, str]
    """The error of each member that responded, but not with a valid status, by id."""
    events: list[EventFacts]
    """Those of the oldest member that holds data, and those that the observer remembers, newest first."""

    @property
    def cluster(self) -> ClusterStatus:
        """The quorums and the replicas."""
        return self.seed["cluster"]

    def recent(self, kind: str) -> list[EventFacts]:
        """Return the events of a kind that still belong in the overview."""
        since = self.seed["now"] - RECENT
        return [one for one in self.events if one["kind"] == kind and one["at"] > since]

    def lost(self) -> list[int]:
        """Return the partitions that have recently lost all replicas."""
        return sorted({one for event in self.recent("lost") for one in event["partitions"]})

    def holder_count(self) -> int:
        """Count the live members with data."""
        return sum(one["holds_data"] for one in self.seed["members"])

    def can_repair(self) -> bool:
        """Return whether missing replicas are replaced without an operator."""
        return not self.cluster["refusal"] and self.holder_count() > 0


def validated(report: object, kind: type[R]) -> R:
    """Check that a member's report has the type `kind`, and return it without unknown fields.

    Raises:
        RemoteProtocolError: a field is missing, or has another type or range.
    """
    try:
        return msgspec.convert(report, kind)
    except msgspec.ValidationError as error:
        raise RemoteProtocolError(f"invalid report: {error}") from error
