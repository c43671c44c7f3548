"""The interface between durable work and the place where it is stored.

Each shard has one owner at a time, with a token that only rises. Only the latest token can write. A store
knows nothing else: runs, steps and entities are bytes to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from xxhash import xxh3_64_intdigest

from cache.cluster.ids import Address
from cache.durable.errors import FencedError
from cache.durable.placement import Offer

SHARD_COUNT: Final = 256

Changes = dict[bytes, bytes | None]
"""New values by key. None deletes the key."""

Contents = dict[int, dict[bytes, bytes]]
"""The records of some shards."""


def shard_of(name: str) -> int:
    """Return the shard of a run or an entity. Only the part of `name` before the first "::" counts.

    A single colon would put keys such as "order:17" into one shard. Colons at the end do not count, so that
    `name` and `name::key` always agree.
    """
    return xxh3_64_intdigest(name.partition("::")[0].rstrip(":").encode()) % SHARD_COUNT


def apply_changes(records: dict[bytes, bytes], changes: Changes) -> None:
    """Apply `changes` to the records of one shard."""
    for key, value in changes.items():
        if value is None:
            records.pop(key, None)
        else:
            records[key] = value


class ShardWrite(NamedTuple):
    """The changes of one shard. Without changes, a write only checks the token."""

    shard: int
    token: int
    changes: Changes


class Keeper(Protocol):
    """Decides which member owns which shard. Its view may be late; `Records` alone provides safety."""

    @property
    def problem(self) -> Exception | None:
        """The reason why the view cannot be updated, if there is one."""
        ...

    @property
    def is_cut_off(self) -> bool:
        """Whether this member has lost its store for so long that others may repeat its work."""
        ...

    async def join(self, offer: Offer) -> None:
        """Offer to own a share of the shards. A non-worker gets some only while no worker is alive."""
        ...

    def owned(self) -> Mapping[int, int]:
        """Return this member's shards, with their tokens.

        A shard that was absent must come back with a new token, because the member never resumes an old one.
        """
        ...

    def owner(self, shard: int) -> Address | None:
        """Return the address of a shard's owner, or None if it has none."""
        ...

    def members(self) -> Mapping[str, Offer]:
        """Return the living members by name. This one may be missing."""
        ...

    async def has_members(self) -> bool:
        """Return whether any member is alive, for reports. It needs no `join`, and may raise `CacheError`."""
        ...

    def unwanted(self) -> Collection[int]:
        """Return the shards of this member that another one should have."""
        ...

    async def changed(self) -> None:
        """Return when the owners or the members may have changed."""
        ...

    def hurry(self) -> None:
        """Update the view soon, because a call found it outdated."""
        ...

    async def give(self, tokens: Mapping[int, int]) -> None:
        """Pass shards to other members. This member must have stopped serving them."""
        ...

    def leave(self) -> None:
        """Announce that this member leaves, so that its shards become `unwanted` if another one is alive."""
        ...

    async def close(self) -> None:
        """Let other members take the remaining shards at once. Idempotent."""
        ...


class Records(Protocol):
    """Stores the records of all shards. Every async method may raise a `CacheError`."""

    def check_space(self, *, is_step: bool) -> None:
        """Raise `OverloadedError` if no new work should be added. Writes go on, so that work can end.

        Args:
            is_step: whether a stored run submits. Steps have a higher limit, because their run frees its
                space only when it ends.
        """
        ...

    async def read(self, tokens: Mapping[int, int]) -> Contents:
        """Return the records of the shards that still have these tokens.

        No write with an earlier token takes effect after this call.
        """
        ...

    async def write(self, writes: Sequence[ShardWrite]) -> None:
        """Store all writes durably, or none.

        The member repeats a call that failed. A failed call must never take effect after a later call,
        because both may have the same token.

        Raises:
            FencedError: a token is outdated.
        """
        ...

    async def read_all(self) -> Contents:
        """Return the records of all shards, for reports. It needs no `join`.

        Writes during the call may be included in part, even before they are durable.
        """
        ...


class Store(Keeper, Records, Protocol):
    """Ownership and records in one object."""


class MemoryStore:
    """A `Store` for one member, which owns all shards. It loses everything when the process ends."""

    problem = None
    is_cut_off = False

    def __init__(self) -> None:
        self._contents: Contents = {shard: {} for shard in range(SHARD_COUNT)}
        self._token = 0
        self._address: Address | None = None
        self._changed = asyncio.Event()

    def renew(self) -> None:
        """Give all shards a new token, so that the member discards its state and reads them again."""
        self._token += 1
        self._changed.set()

    async def join(self, offer: Offer) -> None:
        """See `Keeper.join`."""
        self._address, self._changed = offer.address, asyncio.Event()
        self.renew()

    def owned(self) -> Mapping[int, int]:
        """Return all shards."""
        return dict.fromkeys(self._contents, self._token)

    def owner(self, shard: int) -> Address | None:
        """Return the address of the only member."""
        return self._address

    def members(self) -> Mapping[str, Offer]:
        """Return no other member."""
        return {}

    async def has_members(self) -> bool:
        """Return whether a member has ever joined."""
        return self._address is not None

    def unwanted(self) -> Collection[int]:
        """Return no shard."""
        return ()

    async def changed(self) -> None:
        """Return after `renew`."""
        await self._changed.wait()
        self._changed.clear()

    def hurry(self) -> None:
        """Do nothing, because the view is always current."""

    async def give(self, tokens: Mapping[int, int]) -> None:
        """Do nothing, because there is no other member."""

    def leave(self) -> None:
        """Do nothing, because there is no other member."""

    async def close(self) -> None:
        """Keep the records for the next start."""

    def check_space(self, *, is_step: bool) -> None:
        """Do nothing, because only `AppConfig` limits the work."""

    async def read(self, tokens: Mapping[int, int]) -> Contents:
        """See `Records.read`."""
        return {
            shard: dict(self._contents[shard]) for shard in tokens if tokens[shard] == self._token
        }

    async def write(self, writes: Sequence[ShardWrite]) -> None:
        """See `Records.write`."""
        if fenced := [write.shard for write in writes if write.token != self._token]:
            raise FencedError(fenced)
        for write in writes:
            apply_changes(self._contents[write.shard], write.changes)

    async def read_all(self) -> Contents:
        """See `Records.read_all`."""
        return await self.read(self.owned())
