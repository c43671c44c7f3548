"""The reports that members send to an `Observer`, and their validation. Pure.

Members of different releases exchange them. `validated` drops unknown fields, so a release may add a field,
but must declare it `NotRequired`.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, NotRequired, TypedDict, TypeVar

import msgspec
from msgspec import Meta

from cache.cluster.ids import Address
from cache.cluster.monitoring.histogram import BOUNDS
from cache.errors import RemoteProtocolError

R = TypeVar("R")

NUMBER_MAX: Final = 2**63 - 1
"""The limit of all numbers. It excludes infinity and NaN, which JSON lacks, and keeps sums finite."""

DROPPED_MAX: Final = 100
"""Number of dropped writes that a member remembers. The oldest is discarded first."""

STEP: Final = 5
"""Seconds between two samples of the counts. Members take them at the same multiples of their wall time."""

STEPS: Final = 120
"""Number of steps that are remembered."""

Count = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
Seconds = Annotated[float, Meta(ge=0, le=NUMBER_MAX)]
"""A duration, or a Unix time."""

Histogram = Annotated[list[Count], Meta(min_length=len(BOUNDS) + 1, max_length=len(BOUNDS) + 1)]


def validated(report: object, kind: type[R]) -> R:
    """Check that a member's report has the type `kind`, and return it without unknown fields.

    Raises:
        RemoteProtocolError: a field is missing, or has another type or range.
    """
    try:
        return msgspec.convert(report, kind)
    except msgspec.ValidationError as error:
        raise RemoteProtocolError(f"invalid report: {error}") from error


# -- the cluster ---------------------------------------------------------------------------------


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


class ViewedMember(ListedMember):
    """A live member in a `ViewReport`."""

    holds_data: bool
    is_self: bool


class StoreReport(TypedDict):
    """The store that the processes of a host without `peers` share."""

    folder: str
    processes: Count
    entries: Count
    evicted: Count
    expired: Count
    """Entries that the store has lost since it began."""
    queued: Count
    """Writes that wait for their database."""
    outlasts_processes: bool
    """False with `dump_lifetime=none`."""


class ViewReport(TypedDict):
    """`inspect("view")`: the cluster as one member sees it."""

    now: Seconds
    cluster: str
    has_siblings: bool
    expects_other_hosts: NotRequired[bool]
    """Whether `peers` has a DNS name, or an IP address without a live member."""
    seen_by: str
    version: str
    members: Annotated[list[ViewedMember], Meta(min_length=1)]
    """The live members, oldest first."""
    store: NotRequired[StoreReport]
    """Only a host without `peers` has this. It is then the only member, and has one partition."""
    admit: str
    awaits_approval: bool
    member_quorum: Count
    quorum_count: Count
    min_members: NotRequired[Count]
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


class TableReport(TypedDict):
    """`inspect("table")`, as far as an observer reads it."""

    rows: list[tuple[int, list[str], list[str]]]
    """The epoch, the holders and the joining members of each partition."""


class KeyReport(TypedDict):
    """`inspect("explain:…")`. The fields after `present` are None for an absent key."""

    partition: Count
    epoch: Count
    owner: str | None
    address: Address | None
    copies: list[str]
    present: bool
    bytes: Count | None
    version: str | None
    age: Seconds | None
    ttl: Seconds | None
    written_by: str | None


# -- measurements --------------------------------------------------------------------------------


class MapCounts(TypedDict):
    """The calls of one map on one member, and its size there."""

    hits: Count
    misses: Count
    sets: Count
    deletes: Count
    evicted: Count
    asked: Count
    client_reads: Count
    client_writes: Count
    entries: Count
    memory: Count


MapField = Literal[
    "hits",
    "misses",
    "sets",
    "deletes",
    "evicted",
    "client_reads",
    "client_writes",
    "entries",
    "memory",
]
"""The fields of `MapCounts` that are read by name."""


class MapSample(MapCounts):
    """One map in `Measurements`."""

    durations: Annotated[list[Histogram], Meta(min_length=2, max_length=2)]
    """The histograms of reads and of writes."""
    limit: Annotated[float, Meta(ge=0, le=NUMBER_MAX)] | None


class Measurements(TypedDict):
    """The calls that a member has measured in the last `seconds`."""

    seconds: Seconds
    maps: dict[str, MapSample]
    hot: list[tuple[str, bytes, Count]]
    """Map, key and number of reads."""
    slow: list[tuple[str, bytes, Seconds, bool]]
    """Map, key, its longest call, and whether that was a read."""


class GroupReport(TypedDict):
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


class SampleReport(Measurements):
    """`inspect("sample")`: the present state of one member."""

    name: str
    pid: NotRequired[Count | None]
    uptime: Seconds
    unfinished: dict[str, Count]
    """The counts of `NodeStats` that keep the member from being settled."""
    memory: Count
    memory_limit: Count | None
    is_memory_full: NotRequired[bool]
    is_clock_wrong: NotRequired[bool]
    missing_dump_seconds: NotRequired[Seconds]
    failing_stores: NotRequired[list[str]]
    full_queues: NotRequired[list[str]]
    """The names of maps, like `failing_stores`."""
    groups: dict[str, GroupReport]


TrendStep = tuple[Count, Histogram, dict[str, Count]]
"""A row of `inspect("trends")`: the number of a step, the durations of its calls, and its reads by map."""


class MeterTotals(TypedDict):
    """The calls that a member has counted since its start."""

    maps: dict[str, MapCounts]
    durations: list[tuple[str, str, Histogram, Seconds]]
    """Map, "read" or "write", histogram, and the sum of the durations."""


class MetricsReport(MeterTotals):
    """`inspect("metrics")`: all readings of one member."""

    name: str
    counters: dict[str, float]
    gauges: dict[str, float]


# -- events --------------------------------------------------------------------------------------


class EventText(TypedDict):
    """An event in words: its title, its cause and its consequences."""

    at: Seconds
    kind: str
    level: str
    title: str
    because: str
    then: list[str]


class EventMember(MemberIdentity):
    """A member that an event concerns."""

    pid: NotRequired[Count | None]


class EventReport(EventText):
    """A row of `inspect("history")`. `history.py` explains the fields."""

    id: int
    members: list[EventMember]
    partitions: list[Count]
    owned: Count
    copies: Count
    ended_at: Seconds | None


class WriteConflict(TypedDict):
    """Two writes to one key from the two sides of a split."""

    at: Seconds
    map: str
    lost_at: Seconds
    lost_by: str
    kept_at: Seconds
    kept_by: str


class DroppedReport(WriteConflict):
    """A row of `inspect("dropped")`."""

    key: bytes
