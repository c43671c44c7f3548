"""`HostStore`: ownership and records for the processes of one host, in one folder.

Every member polls the folder. A member counts as alive while it locks its own file and writes a heartbeat
into that file. The journal holds the grants and the records.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from cache.clock import Clock
from cache.durable.claiming import ClaimingStore, View
from cache.durable.grants import Claim, Grant
from cache.durable.host import journal
from cache.durable.host.entries import Heartbeat, Silences
from cache.durable.host.presence import MemberFiles
from cache.durable.placement import Offer
from cache.durable.store import Contents, ShardWrite
from cache.errors import ConfigError, StorageError, StorageFailedError, StorageFullError
from cache.folders import sync_folder
from cache.forks import watch
from cache.logs import GuardedLogger
from cache.store.machine import NETWORK_FILE_SYSTEMS, file_system
from cache.store.private import make_private_folder
from cache.threads import in_thread, thread_pool

logger = GuardedLogger(__name__)

R = TypeVar("R")

POLL_INTERVAL: Final = 0.2
"""Seconds between two looks at the folder. A death is noticed within this time."""

MEMBERS: Final = "members"


class HostStore(ClaimingStore):
    """A `Store` in a private folder on a local disk.

    Args:
        member: a name that no other member ever has.
        session_ttl: seconds without a heartbeat after which a living member loses its shards.
    """

    def __init__(self, folder: Path, member: str, *, clock: Clock, session_ttl: float) -> None:
        super().__init__(
            member, clock=clock, interval=min(POLL_INTERVAL, session_ttl / 5), lease=None
        )
        self._folder = folder
        self._journal = journal.Journal(folder, member)
        self._files = MemberFiles(folder / MEMBERS, member)
        self._silences = Silences(session_ttl)
        self._beat_count = 0
        self._observed_at = clock.monotonic()
        self._is_compacting = False
        self._threads: object = thread_pool("disk")
        """Held until `close`, so that a write need not start a thread."""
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
        if (kind := file_system(self._folder)) in NETWORK_FILE_SYSTEMS:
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

    async def _observe(self, offer: Offer) -> View:
        if self._journal.has_stopped:  # This member would never see that others take its shards.
            self._lapse()
        # Only time in which this member ran counts as silence. The whole host may have been paused.
        before, self._observed_at = self._observed_at, self._clock.monotonic()
        elapsed = min(self._observed_at - before, 2 * self._interval)
        self._beat_count += 1
        ended, grants, living = await self._run(self._exchange, Heartbeat(offer, self._beat_count))
        if ended is not None and not self._is_compacting:
            self._is_compacting = True
            self._scope.spawn_if_open(self._compact(ended), name="compact")
        return View(grants, self._silences.responsive(living, elapsed))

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

    async def has_members(self) -> bool:
        """See `Keeper.has_members`."""
        return bool(await self._run(self._files.living))

    async def _claim(self, claims: Sequence[Claim]) -> None:
        await self._run(self._journal.commit, list(claims), [])

    async def _release(self) -> None:
        try:
            if self._has_joined:
                with suppress(StorageError):
                    await self._run(self._journal.maintain)
        finally:
            self._threads = None
            self._files.close()
            await in_thread(self._journal.close)

    # -- records ---------------------------------------------------------------------------------

    async def _load(self, shards: Collection[int]) -> tuple[Mapping[int, Grant], Contents]:
        return await self._run(journal.load, self._folder, shards)

    async def _write(self, writes: Sequence[ShardWrite]) -> Collection[int]:
        encode = msgspec.msgpack.encode
        encoded = [(shard, token, msgspec.Raw(encode(changes))) for shard, token, changes in writes]
        return await self._run(self._journal.commit, [], encoded)

    async def salvage(self) -> list[str]:
        """Rewrite the journal without its damaged parts; return what was skipped.

        Raises:
            ConfigError: a member is running.
        """
        if living := await self._run(self._files.living):
            raise ConfigError(f"{len(living)} processes use {self._folder}; stop them first")
        return await self._run(journal.salvage, self._folder)
