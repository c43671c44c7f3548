"""The settings on which the processes of a store agree: the limit, policies, and maps with a database.

A process *states* settings in a record, which counts while that process lives. The newest statement of each
setting wins, so a reload changes it, and a script without settings adopts those of the workers.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgspec import Struct

from cache.errors import CodecError
from cache.store.addresses import SHARDS
from cache.store.header import SIZE
from cache.store.policies import MapPolicy, Policies
from cache.store.reserve import reserve_bytes

FILES_SHARE: Final = 1.1
"""The files may take this share of the limit, because writers notice an excess a little later."""

FILE_BYTES_MIN: Final = 8 << 20
"""A small limit has this much beside the header and the reserve, which would leave it nothing."""


def file_bytes_max(limit: int) -> float:
    """Return the bytes that the databases, their logs and the large values may take under a limit."""
    fixed = (
        SIZE + reserve_bytes(limit) + SHARDS * (32 << 10)
    )  # The last are SQLite's indexes of its logs.
    return max(FILE_BYTES_MIN, FILES_SHARE * limit - fixed)


class Statement(Struct, frozen=True):
    """The settings of one opened cache."""

    made_at: float
    limit: int | None = None
    policies: dict[
        str, dict[str, Any]
    ] = {}  # Any: the fields of a `MapPolicy` that are not inherited
    backed: dict[str, bool] = {}
    """The maps that write to a database, and with False those that do not. This outlasts the process."""

    @property
    def is_stating(self) -> bool:
        """Whether it has any setting."""
        return bool(self.limit or self.policies or self.backed)

    @property
    def has_max_idle(self) -> bool:
        """Whether one of its policies has a `max_idle`."""
        return any(policy.get("max_idle") for policy in self.policies.values())


class StoreSettings:
    """The settings that are in force, as this process last read them."""

    def __init__(self) -> None:
        self.origin = 0.0
        """The store's time minus this process's monotonic clock."""
        self.limit = 1 << 62
        """The bytes that the store may hold."""
        self.stated_limit: int | None = None
        self.budget: int | None = None
        self.share = 1.0
        """For a member of a cluster: the bytes that it may own, and its share of each map's limits."""
        self.full_partitions: frozenset[int] = frozenset()
        """Those whose Redis databases fill one of their holders."""
        self.is_gathering = False
        """Whether an upgrade moves the Redis databases, which then take room twice."""
        self.stated_policies: dict[str, dict[str, Any]] = {}
        self.backed: frozenset[str] = frozenset()
        self.has_bounds = self.has_rules = False
        """Whether any map has a limit of its own, and whether any has a `max_idle` or `max_bytes`."""
        self.rules = Policies().of

    def fits(self, name: str, size: int) -> bool:
        """Return whether a map can hold a value. A write needs room twice, in its file and in the log."""
        return 2 * size <= self.limit and not (
            self.has_bounds and 3 * size > 2 * self.rules(name).max_bytes
        )

    def check_size(self, name: str, size: int, what: str = "value") -> None:
        """Raise `CodecError` unless a value `fits`."""
        if self.fits(name, size):
            return
        if 2 * size > self.limit:
            source = (
                "limits.memory_bytes_max"
                if self.limit == self.stated_limit
                else "memory and disk space"
            )
            raise CodecError(
                f"a {what} of {size} bytes is over half of the cache's limit of {self.limit} bytes, which"
                f" comes from {source}; store smaller {what}s, or raise that limit"
            )
        limit = self.rules(name).max_bytes
        raise CodecError(
            f"a {what} of {size} bytes does not fit the max_bytes={limit:.0f} of map {name!r}"
        )

    def adopt(self, statements: Iterable[Statement], backed: Iterable[str]) -> None:
        """Put the newest statement of each setting in force. A database counts while any process has it."""
        limit, with_database = None, set(backed)
        stated: dict[str, dict[str, Any]] = {}
        for statement in sorted(statements, key=lambda one: one.made_at):
            limit = statement.limit or limit
            stated |= statement.policies
            with_database |= {name for name, writes in statement.backed.items() if writes}
        self.stated_limit, self.backed = limit, frozenset(with_database)
        if stated != self.stated_policies:  # Otherwise each map would resolve its rules again.
            self.rules = Policies({name: MapPolicy(**fields) for name, fields in stated.items()}).of
            self.stated_policies = stated
        self.has_rules = any(one.get("max_idle") or one.get("max_bytes") for one in stated.values())
        self.has_bounds = any(
            one.get("max_bytes") or one.get("max_entries") for one in stated.values()
        )
