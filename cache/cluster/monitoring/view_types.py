"""The results of an `Observer`, which are also the JSON of the dashboard. Pure.

Times are Unix seconds, durations seconds, sizes bytes, rates per second, and shares 0 to 1. None means
unknown.
"""

from __future__ import annotations

from typing import Literal, TypedDict

from cache.cluster.monitoring.histogram import Percentiles
from cache.cluster.monitoring.report_types import (
    KeyReport,
    MemberIdentity,
    StoreReport,
)

Level = Literal["act", "look", "wait", "note"]
"""The urgency of a problem, worst first."""


class Problem(TypedDict):
    """A state that an operator should know, with its remedy."""

    level: Level
    title: str
    detail: str
    todo: str


class MemberRow(MemberIdentity, Percentiles):
    """A live member, or one that died recently. The figures of a dead one are None."""

    pid: int | None
    """The process id on its host, if the member responds."""
    state: str
    """One of alive, suspect, joining, leaving and dead."""
    why: str | None
    coordinator: bool | None
    holds_data: bool | None
    owned: int | None
    copies: int | None
    memory: int | None
    memory_limit: int | None
    uptime: float | None
    stall: float | None
    calls: float | None
    slow: bool | None


class CopyCounts(TypedDict):
    """The state of the replicas, and the progress of a repair."""

    partitions: int
    wanted: int
    possible: int
    missing: int
    table: str
    missing_at_first: int
    """The replicas that were missing when the repair began. It is never below `missing`."""
    can_repair: bool
    """Whether missing replicas are replaced without an operator."""
    seconds_left: float | None
    lost: int


class RestartAdvice(TypedDict):
    """The answer to "may I restart the next one?"."""

    safe: bool
    next: str | None
    command: str | None
    why: str


class Overview(TypedDict):
    """The state of the whole cluster."""

    now: float
    cluster: str
    seen_by: str
    version: str
    quiet_since: float | None
    """The end of the latest death, loss or split, or else the start of the member whose events are shown."""
    hits: float | None
    """The share of the recent reads of all maps that found a value."""
    problems: list[Problem]
    members: list[MemberRow]
    copies: CopyCounts
    restart: RestartAdvice
    store: StoreReport | None
    """The store of a host without `peers`, which is then the only member."""


class PartitionHolders(TypedDict):
    """The live holders of each partition, owner first, as places in `members`."""

    table: str
    members: list[str]
    holders: list[list[int]]
    lost: list[int]


class MapRow(Percentiles):
    """The figures of one map, over all members."""

    name: str
    entries: int
    memory: int
    memory_limit: float | None
    hits: float | None
    reads: float | None
    writes: float | None
    evicted: float | None
    trend: list[float]


class TrafficSeries(TypedDict):
    """The percentiles of all calls for each step, oldest first. A step without calls has None."""

    step: float
    p50: list[float | None]
    p99: list[float | None]


class HotKey(TypedDict):
    """A key that is read often."""

    map: str
    key: str
    reads: float
    share: float | None


class SlowKey(TypedDict):
    """A key with a long call."""

    map: str
    key: str
    longest: float
    why: str
    call: str


class NotableKeys(TypedDict):
    """The hot and the slow keys, worst first."""

    hot: list[HotKey]
    slow: list[SlowKey]


class VoterRow(TypedDict):
    """A voter of a consensus group."""

    member: str
    state: str
    """One of ok, behind and gone."""
    behind: int


class GroupRow(TypedDict):
    """A consensus group."""

    name: str
    leader: str | None
    term: int
    voters: list[VoterRow]
    spare: int
    """The voters that the group can still lose. It is negative without a majority."""
    is_shared_log: bool
    waits_for: str | None


class ExplainedKey(KeyReport):
    """The place, the version and the expiry of a key."""

    map: str
    key: str
    seen_by: str
    """The name of the member that responded: the owner, or a backup if the owner did not."""
