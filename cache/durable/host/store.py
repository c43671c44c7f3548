"""`HostStore`: ownership and records for the processes of one host, in one folder.

Every member polls the folder. It computes the same plan from the living members, and claims its shards whose
owners are dead or silent. A living owner passes a shard on when nothing runs in it. The journal decides
between competing claims.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from cache.clock import Clock
from cache.cluster.consistent.shared_log import MOUNTS, NOT_LOCAL, file_system
from cache.cluster.discovery.private import make_private_folder
from cache.cluster.discovery.siblings import SOCKET_PATH_BYTES_MAX
from cache.cluster.ids import Address
from cache.cluster.scope import Scope
from cache.durable.errors import FencedError
from cache.durable.host import journal
from cache.durable.host.grants import NOBODY, Claim, Grant, Heartbeat, Rank, Silences, plan
from cache.durable.host.presence import MemberFiles
from cache.durable.store import SHARD_COUNT, Contents, ShardWrite
from cache.errors import ConfigError, StorageError, StorageFailedError, StorageFullError
from cache.folders import sync_folder
from cache.forks import watch
from cache.threads import in_thread, thread_pool

logger = logging.getLogger(__name__)

R = TypeVar("R")

POLL_INTERVAL: Final = 0.2
"""Seconds between two looks at the folder. A death is noticed within this time."""

POLL_INTERVAL_MIN: Final = 0.01
"""Seconds between two looks while calls find the view outdated."""

MEMBERS: Final = "members"


class HostStore:
    """A `Store` in a private folder on a local disk. It also provides the `StreamPaths` of its members.

    Args:
        member: a name that no other member ever has.
        session_ttl: seconds without a heartbeat after which a living member loses its shards.
    """

    def __init__(self, folder: Path, member: str, *, clock: Clock, session_ttl: float) -> None:
        self._folder = folder
        self._member = member
        self._clock = clock
        self._interval = min(POLL_INTERVAL, session_ttl / 5)
        self._journal = journal.Journal(folder, member)
        self._files = MemberFiles(folder / MEMBERS, member)
        self._silences = Silences(session_ttl)
        self._scope = Scope(f"store.{member}")
        self._heartbeat = Heartbeat(Address(""), Rank.LEAVING, 0)
        self._looked_at = clock.monotonic()
        self._members: dict[str, Heartbeat] = {}
        self._grants: dict[int, Grant] = {}
        self._ranks: dict[str, Rank] = {}
        self._plan: list[str] = []
        self._is_compacting = False
        self._threads: object = None
        """Held while this member runs, so that a write need not start a thread."""
        self._changed = asyncio.Event()
        self._hurried = asyncio.Event()
        self._looking = asyncio.Lock()
        """Guards the view, so that an older look cannot replace a newer one."""
        watch(self, HostStore._forked)

    async def prepare(self) -> str:
        """Create the folder, and return the secret of its members.

        Raises:
            ConfigError: the folder cannot be created, is open to other users, or is on a network.
        """
        return await self._run(self._prepare)

    def _prepare(self) -> str:
        missing = [one for one in reversed(self._folder.parents) if not one.exists()]
        for folder in (*missing, self._folder, self._folder / MEMBERS):
            make_private_folder(folder)
            # The application may lack the right to list the parent.
            with suppress(PermissionError):
                sync_folder(folder.parent)
        mounts = MOUNTS.read_text("utf-8", "replace") if MOUNTS.exists() else ""
        if (kind := file_system(mounts, self._folder.stat().st_dev)) in NOT_LOCAL:
            raise ConfigError(
                f"{self._folder} is on {kind}, where two processes may write to the same place; set"
                " data_dir to a folder on a disk of this host"
            )
        return self._files.secret()

    def _forked(self) -> None:
        self._files.close_inherited()
        self._journal.close_inherited()

    async def _run(self, work: Callable[..., R], *arguments: object) -> R:
        try:
            return await in_thread(work, *arguments)
        except OSError as error:
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            kind = StorageFullError if is_full else StorageFailedError
            raise kind(f"the journal in {self._folder}: {error.strerror}") from error

    # -- ownership -------------------------------------------------------------------------------

    async def join(self, address: Address, *, is_worker: bool) -> None:
        """See `Keeper.join`."""
        self._heartbeat = Heartbeat(address, Rank.WORKER if is_worker else Rank.CALLER, 0)
        self._threads = thread_pool("disk")
        await self._look()
        self._scope.spawn(self._poll(), name="poll")

    def owned(self) -> Mapping[int, int]:
        """See `Keeper.owned`."""
        grants = self._grants.items()
        return {shard: grant.token for shard, grant in grants if grant.member == self._member}

    def owner(self, shard: int) -> Address | None:
        """See `Keeper.owner`."""
        heartbeat = self._members.get(self._grants.get(shard, NOBODY).member)
        return None if heartbeat is None else heartbeat.address

    def unwanted(self) -> Collection[int]:
        """See `Keeper.unwanted`."""
        return [shard for shard in self.owned() if self._plan[shard] != self._member]

    async def changed(self) -> None:
        """See `Keeper.changed`."""
        await self._changed.wait()
        self._changed.clear()

    def hurry(self) -> None:
        """See `Keeper.hurry`."""
        self._hurried.set()

    async def give(self, tokens: Mapping[int, int]) -> None:
        """See `Keeper.give`. If the plan has changed back, this member gets the shard with a new token."""
        await self._run(self._journal.commit, [self._claim(*one) for one in tokens.items()], [])
        await self._look()

    def leave(self) -> None:
        """See `Keeper.leave`."""
        self._heartbeat = msgspec.structs.replace(self._heartbeat, rank=Rank.LEAVING)
        self.hurry()

    async def close(self) -> None:
        """See `Keeper.close`."""
        try:
            await self._scope.close()
            with suppress(StorageError):
                await self._run(self._journal.maintain)
        finally:
            self._threads = None
            self._files.close()
            await in_thread(self._journal.close)

    def _claim(self, shard: int, seen: int) -> Claim:
        # The clock keeps tokens rising even if the folder was lost.
        token = max(seen + 1, int(self._clock.wall() * 1e6))
        return shard, seen, Grant(token, self._plan[shard])

    async def _poll(self) -> None:
        problem = ""
        while True:
            await asyncio.sleep(POLL_INTERVAL_MIN)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._interval - POLL_INTERVAL_MIN):
                    await self._hurried.wait()
            self._hurried.clear()
            try:
                await self._look()
                problem = ""
            except StorageError as error:
                if problem != (problem := str(error)):
                    logger.error("durable.store_failed %s", error)

    async def _look(self) -> None:
        """Update the view, and claim the shards that this member should have and no other one serves."""
        async with self._looking:
            # Only time in which this member ran counts as silence. The whole host may have been paused.
            before, self._looked_at = self._looked_at, self._clock.monotonic()
            await self._observe(min(self._looked_at - before, 2 * self._interval))
            claims = [
                self._claim(shard, grant.token)
                for shard, member in enumerate(self._plan)
                if member == self._member
                and (grant := self._grants.get(shard, NOBODY)).member not in self._members
            ]
            if claims:
                await self._run(self._journal.commit, claims, [])
                await self._observe(0.0)

    async def _observe(self, elapsed: float) -> None:
        self._heartbeat = msgspec.structs.replace(self._heartbeat, count=self._heartbeat.count + 1)
        ended, grants, living = await self._run(self._exchange, self._heartbeat)
        members = self._silences.responsive(living, elapsed) | {self._member: self._heartbeat}
        ranks = {member: heartbeat.rank for member, heartbeat in members.items()}
        has_changed = grants != self._grants or ranks != self._ranks
        if ranks != self._ranks:
            self._plan = plan(ranks)
        self._grants, self._members, self._ranks = grants, members, ranks
        if has_changed:
            self._changed.set()
        if ended is not None and not self._is_compacting:
            self._is_compacting = True
            self._scope.spawn_if_open(self._compact(ended), name="compact")

    def _exchange(
        self, heartbeat: Heartbeat
    ) -> tuple[int | None, dict[int, Grant], dict[str, Heartbeat]]:
        # A member whose journal has failed stops here, so that its silence moves its shards.
        ended, grants = self._journal.maintain(), self._journal.grants()
        self._files.beat(heartbeat)
        # The members come after the grants. Otherwise an owner that joined in between would seem dead.
        return ended, grants, self._files.living()

    async def _compact(self, number: int) -> None:
        try:
            await self._run(journal.compact, self._folder, number)
        except StorageError as error:  # The logs stay, and the next compaction includes them.
            logger.error("durable.compaction_failed %s", error)
        finally:
            self._is_compacting = False

    # -- records ---------------------------------------------------------------------------------

    async def read(self, tokens: Mapping[int, int]) -> Contents:
        """See `Records.read`."""
        grants, contents = await self._run(journal.load, self._folder, list(tokens))
        # If a token has changed, the records may include those of a later owner.
        return {
            shard: records
            for shard, records in contents.items()
            if grants.get(shard, NOBODY).token == tokens[shard]
        }

    async def write(self, writes: Sequence[ShardWrite]) -> None:
        """See `Records.write`."""
        encode = msgspec.msgpack.encode
        encoded = [(shard, token, msgspec.Raw(encode(changes))) for shard, token, changes in writes]
        if fenced := await self._run(self._journal.commit, [], encoded):
            self.hurry()
            raise FencedError(fenced)

    async def read_all(self) -> Contents:
        """See `Records.read_all`. It needs no `join`."""
        return (await self._run(journal.load, self._folder, range(SHARD_COUNT)))[1]

    async def salvage(self) -> list[str]:
        """Rewrite the journal without its damaged parts; return what was skipped.

        Raises:
            ConfigError: a member is running.
        """
        if living := await self._run(self._files.living):
            raise ConfigError(f"{len(living)} processes use {self._folder}; stop them first")
        return await self._run(journal.salvage, self._folder)

    # -- streams ---------------------------------------------------------------------------------

    def own(self) -> str | None:
        """Return the path of this member's socket, or None if that is too long. Streams then use TCP."""
        return self._socket_of(self._member)

    def of(self, address: Address) -> str | None:
        """Return the socket of the member at `address`, if it has one."""
        found = (member for member, beat in self._members.items() if beat.address == address)
        return next(map(self._socket_of, found), None)

    def _socket_of(self, member: str) -> str | None:
        path = str(self._files.socket_path(member))
        return path if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX else None
