"""Streams the databases of a leader to a replica that needs a snapshot.

A snapshot has only the index of each database. The replica must not accept it without the files, so the last
byte of the snapshot is withheld until they are on the disk. Meanwhile the leader sees a transfer that makes
progress, and keeps the entries that follow the snapshot.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import IO, Final

from msgspec.structs import replace

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.raft.directory import MemberDirectory
from cache.cluster.raft.files import ReplicaFiles
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.messages import Chunk, CopyDatabase, DatabasePiece, GroupId
from cache.cluster.raft.service import ReplicaRunner
from cache.errors import CacheError, RemoteProtocolError, StorageError, UnavailableError
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope
from cache.values.keys import INT64_MAX

logger = GuardedLogger(__name__)

EXPORT_TIMEOUT: Final = 3600.0
"""Seconds in which a leader copies a file on its own disk. The next leader's snapshot ends that wait."""

IDLE_SECONDS: Final = 30.0
"""The longest time between two pieces of a copy."""


@dataclass(slots=True)
class _Export:
    number: int
    applied: int
    name: str
    file: IO[bytes]
    timer: asyncio.TimerHandle | None = None


@dataclass(slots=True)
class _Import:
    chunk: Chunk
    """The latest chunk that would have completed a snapshot."""
    task: asyncio.Task[None]


class DatabaseCopies:
    """The copies that one node sends and receives."""

    def __init__(
        self,
        directory: MemberDirectory,
        rpc: RpcEndpoint,
        config: ConsistentConfig,
        rng: Random,
        scope: Scope,
    ) -> None:
        self._directory, self._rpc, self._rng, self._scope = directory, rpc, rng, scope
        self._piece_bytes = config.raft.snapshot_chunk_bytes
        self._exports: dict[tuple[GroupId, str], _Export] = {}
        self._imports: dict[GroupId, _Import] = {}

    def close(self) -> None:
        """Give up all copies."""
        for key in list(self._exports):
            self._end_export(key)
        for one in self._imports.values():
            one.task.cancel()

    # -- the follower ----------------------------------------------------------------------------

    def receive(self, group: HostedGroup, chunk: Chunk) -> None:
        """Pass a chunk to the local replica, and fetch the databases that its snapshot needs."""
        replica, files = group.replica, group.files
        assert replica is not None, "the chunk was addressed to it"
        is_last = chunk.offset + len(chunk.data) >= chunk.size
        is_covered = chunk.snapshot.index <= max(files.applied, files.copied)
        if not is_last or is_covered or chunk.term < replica.term:
            replica.receive(chunk)
            return
        replica.receive(replace(chunk, data=chunk.data[: max(0, chunk.size - chunk.offset - 1)]))
        if (running := self._imports.get(group.name)) is not None and not running.task.done():
            if running.chunk.term >= chunk.term:
                running.chunk = chunk
                return
            running.task.cancel()
        task = self._scope.spawn(self._import(group, replica, files, chunk), name="raft.copy")
        self._imports[group.name] = _Import(chunk, task)

    async def _import(
        self, group: HostedGroup, replica: ReplicaRunner, files: ReplicaFiles, chunk: Chunk
    ) -> None:
        try:
            with files.translating():
                applied = await self._fetch_all(group, files, chunk)
            await files.flush()
        except StorageError as error:
            if replica.halted is None:
                replica.halt(error)
        except CacheError as error:  # The leader repeats its chunk.
            logger.info("raft.copy_failed group=%s error=%s", group.name, error)
        else:
            files.copied = max(files.copied, applied)
            if (latest := self._imports[group.name].chunk).snapshot.index <= files.copied:
                replica.receive(latest)

    async def _fetch_all(self, group: HostedGroup, files: ReplicaFiles, chunk: Chunk) -> int:
        """Copy each database that lags; return the index up to which all have the leader's changes."""
        versions, applied = dict(files.versions), INT64_MAX
        while True:
            number = self._rng.getrandbits(62)
            request = CopyDatabase(group.name, group.witness.known, number, 0, versions)
            piece = await self._fetch(chunk, request, EXPORT_TIMEOUT)
            applied = min(applied, piece.applied)
            if not piece.name:
                return applied
            with files.draft() as draft:
                while (offset := draft.tell() + draft.write(piece.data)) < piece.size:
                    piece = await self._fetch(chunk, replace(request, offset=offset), IDLE_SECONDS)
                await files.install(piece.name, draft, piece.applied)
            logger.info("raft.copied group=%s name=%s bytes=%d", group.name, piece.name, piece.size)
            versions[piece.name] = INT64_MAX

    async def _fetch(self, chunk: Chunk, request: CopyDatabase, timeout: float) -> DatabasePiece:
        if (address := self._directory.address_of(chunk.sender)) is None:
            raise UnavailableError(f"{chunk.sender} is not a live member")
        piece = await self._rpc.call(address, request, timeout=timeout)
        if not isinstance(piece, DatabasePiece) or (request.offset and not piece.data):
            raise RemoteProtocolError(f"{chunk.sender} sent no piece of a database")
        return piece

    # -- the leader ------------------------------------------------------------------------------

    async def serve(self, group: HostedGroup, message: CopyDatabase, caller: str) -> DatabasePiece:
        """Return the next piece of a copy.

        Raises:
            UnavailableError: this node cannot continue that copy.
        """
        key, files = (group.name, caller), group.files
        if message.uuid != group.witness.known or group.status() is None:
            raise UnavailableError(f"this member has no replica of group {group.name}")
        try:
            with files.translating():
                if message.offset == 0 and not await self._begin_export(key, files, message):
                    return DatabasePiece(files.applied)
                return self._read(key, message)
        except StorageError as error:
            logger.error("raft.export_failed group=%s error=%s", group.name, error)
            raise UnavailableError(str(error)) from error

    async def _begin_export(
        self, key: tuple[GroupId, str], files: ReplicaFiles, message: CopyDatabase
    ) -> bool:
        for name, version in files.versions.items():
            if version > message.versions.get(name, 0) and (file := files.get(name)) is not None:
                export = _Export(message.number, files.applied, name, await file.export())
                self._end_export(key)
                self._exports[key] = export
                return True
        return False

    def _read(self, key: tuple[GroupId, str], message: CopyDatabase) -> DatabasePiece:
        export = self._exports.get(key)
        if export is None or export.number != message.number or message.offset < 0:
            raise UnavailableError("that copy has ended")
        size = export.file.seek(0, os.SEEK_END)
        export.file.seek(message.offset)
        data = export.file.read(self._piece_bytes)
        if export.timer is not None:
            export.timer.cancel()
        export.timer = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._end_export, key)
        if message.offset + len(data) >= size:
            self._end_export(key)
        return DatabasePiece(export.applied, export.name, size, data)

    def _end_export(self, key: tuple[GroupId, str]) -> None:
        if (export := self._exports.pop(key, None)) is not None:
            if export.timer is not None:
                export.timer.cancel()
            with suppress(OSError):
                export.file.close()
