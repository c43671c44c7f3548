"""The messages that scan and query the entries of a map. Pure."""

from __future__ import annotations

from cache.cluster.wire.messages import WireMessage


class ScanEntries(WireMessage, frozen=True, tag=135):
    """List entries in the order of `partitions`, sorted by key within each. The response is `EntriesPage`."""

    map: str
    partitions: list[int]
    after: bytes
    """The key after which the first partition resumes."""
    prefix: bytes
    """Selects text and bytes keys with this prefix; empty for all keys."""
    match: str
    """Glob that the key has to match; empty for none."""
    limit: int
    with_values: bool


class EntriesPage(WireMessage, frozen=True, tag=136):
    """A page of entries, and the position that the scan reached."""

    keys: list[bytes]
    values: list[bytes]
    """One value per key, or none if values were not requested."""
    finished: list[int]
    """Partitions listed to their end."""
    halfway: int
    """Partition to continue after the key `after`, or -1."""
    after: bytes
    rejected: list[int]
    """Partitions that this member does not serve."""


class ConditionRecord(WireMessage, frozen=True):
    """An interval in which the value of a field has to be; both ends of one type (queries/index.py)."""

    path: str
    """Names of nested maps, joined by dots."""
    low: bytes
    """Encoded lower bound, or empty if there is none."""
    high: bytes
    is_open: tuple[bool, bool]
    """Whether the lower and the upper bound are exclusive."""


class FindEntries(WireMessage, frozen=True, tag=137):
    """List the entries that meet all conditions, as `ScanEntries` does. The response is `EntriesPage`."""

    map: str
    partitions: list[int]
    after: bytes
    conditions: list[ConditionRecord]
    limit: int
