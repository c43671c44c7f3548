"""Keeps the logs of replicas in a storage: writes each `Persist` as one commit, and loads `Persisted`.

| part of a replica | in the store |
| --- | --- |
| term and vote | the group's hard state, in the same record as the bounds of its log |
| entry | an entry of the same index and term; `data` is the whole `LogEntry` in MessagePack |
| snapshot | chunks, then the other fields in MessagePack, which make the snapshot valid |
| identity | the group's value in `NAMESPACE`: format, id of the log, uuid of the group |
| sole voter | the group's value in `SOLE_VOTERS`, while one replica commits alone |

A `Persist` is atomic. The chunks of a snapshot go ahead in separate commits, but stay invisible until the
final commit marks them as complete. A replica's own snapshot is written beside its entries (`write_ahead`),
because all outputs of a replica, even heartbeats, wait for a `Persist`.

Loading raises `CorruptStorageError` if a record is damaged or missing. The member must then `discard` the log
and rejoin as a new replica, without the old one's vote.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, TypeVar

import msgspec

from cache.cluster.raft.messages import (
    EntryKind,
    GroupId,
    LogEntry,
    Snapshot,
    decode_members,
    encode,
)
from cache.cluster.raft.outputs import HardState, Persist, Persisted
from cache.cluster.raft.storage import base as store
from cache.cluster.raft.storage.base import GroupState, MemberStorage, Write
from cache.errors import CorruptStorageError, OverloadedError, StorageMismatchError

T = TypeVar("T")

NAMESPACE: Final = "raft.logs"
FORMER: Final = "raft.former"
"""Namespace of the uuids of groups whose logs are elsewhere."""
LATEST: Final = ("raft.groups", b"latest")
"""Namespace and key of the name of the group that was stored last. The name shows the number of groups."""
SOLE_VOTERS: Final = "raft.sole"
"""Namespace of the groups with one voter. It is apart from the logs, so that it outlasts their damage."""
FORMAT: Final = 1
"""Version of the stored format. A later version is rejected."""

CHUNK_BYTES: Final = 1024 * 1024
"""Bytes of a snapshot in one commit. Small commits do not delay other groups for long."""

_ENTRIES: Final = msgspec.msgpack.Decoder(LogEntry)
_SNAPSHOTS: Final = msgspec.msgpack.Decoder(Snapshot)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredLog:
    """One log, loaded from the store."""

    uuid: bytes
    """The uuid of the log's group."""
    log_id: str
    persisted: Persisted


class StoredLogs:
    """The `LogStorage` of all replicas of a node, in one open store.

    Writes for one group come one at a time; those for several share the store's syncs. When the store
    stops, every call raises its error.
    """

    def __init__(self, storage: MemberStorage, *, chunk_bytes: int = CHUNK_BYTES) -> None:
        self._storage = storage
        self._chunk_bytes = chunk_bytes
        self._known: set[GroupId] = set()
        """Groups whose log was created here, or loaded without a fault."""
        self._under_way: dict[asyncio.Future[None], None] = {}
        self._ahead: dict[GroupId, tuple[bytes, int]] = {}
        """The data that `write_ahead` has completely stored for a group, and its number of chunks."""

    # -- whole logs ------------------------------------------------------------------------------

    async def load(self, group: GroupId) -> StoredLog | None:
        """Return a group's log with every acknowledged write; None if there is no log.

        Raises:
            CorruptStorageError: a record is damaged or missing; the error names it.
            StorageMismatchError: a newer version of this library wrote the log.
        """
        kept = await self._storage.get(NAMESPACE, group.encode())
        if kept is None and group not in self._storage.groups():
            return None
        if kept is None or group not in self._storage.groups():
            record = f"{'id' if kept is None else 'state'} of the log of group {group!r}"
            raise CorruptStorageError(f"{record} is missing", record)
        log_id, uuid = _read_kept(kept, group)
        state = self._storage.group(group)
        snapshot = await self._load_snapshot(group, state.snapshot)
        if not state.base_index <= snapshot.index <= state.last_index:
            record = f"state of group {group!r}"
            raise CorruptStorageError(f"{record}: its log does not meet its snapshot", record)
        hard_state = HardState(state.hard_state.term, state.hard_state.vote)
        entries = await self._load_entries(group, state)
        persisted = Persisted(hard_state, snapshot, tuple(entries))
        self._known.add(group)
        return StoredLog(uuid=uuid, log_id=log_id, persisted=persisted)

    async def create(
        self, group: GroupId, persisted: Persisted, *, uuid: bytes, log_id: str
    ) -> None:
        """Create a log; return when it is durable.

        Raises:
            ValueError: the group already has a log; call `discard` first.
        """
        kept = await self._storage.get(NAMESPACE, group.encode())
        if kept is not None or group in self._storage.groups():
            raise ValueError(f"group {group!r} has a log; discard it first")
        whole = Persist(
            hard_state=persisted.hard_state,
            snapshot=persisted.snapshot if persisted.snapshot.index else None,
            entries=persisted.entries,
        )
        which = msgspec.msgpack.encode((FORMAT, log_id, uuid))
        name = group.encode()
        await self._persist(
            group, whole, [store.PutValue(NAMESPACE, name, which), store.PutValue(*LATEST, name)]
        )
        self._known.add(group)

    async def keep_uuid(self, group: GroupId) -> None:
        """Record the uuid of a log that is about to be removed, unless damage has made it unreadable."""
        with suppress(CorruptStorageError):
            if (kept := await self._storage.get(NAMESPACE, group.encode())) is not None:
                await self.remember(group, _read_kept(kept, group)[1])

    async def remember(self, group: GroupId, uuid: bytes) -> None:
        """Record that the group `uuid` exists; return when that is durable."""
        if await self.former_uuid(group) != uuid:
            name = group.encode()
            await self._commit(store.PutValue(FORMER, name, uuid), store.PutValue(*LATEST, name))

    async def latest_group(self) -> str:
        """Return the name of the group that was created or remembered last; empty if there is none."""
        with suppress(CorruptStorageError):
            return (await self._storage.get(*LATEST) or b"").decode()
        return ""

    async def remove_uuid(self, group: GroupId) -> None:
        """Remove the uuid that `remember` recorded."""
        await self._commit(store.Delete(FORMER, group.encode()))

    async def former_uuid(self, group: GroupId) -> bytes:
        """Return the uuid that `remember` recorded; empty if there is none."""
        with suppress(CorruptStorageError):
            return await self._storage.get(FORMER, group.encode()) or b""
        return b""

    async def sole_voter(self, group: GroupId) -> str:
        """Return the only voter of `group`, even if the log is damaged; empty if there are several.

        Raises:
            CorruptStorageError: the group has one voter, and that record is damaged too.
        """
        return (await self._storage.get(SOLE_VOTERS, group.encode()) or b"").decode()

    async def discard(self, group: GroupId) -> None:
        """Remove the log of a group, damaged or not; returns when that is durable."""
        self._known.discard(group)
        self._ahead.pop(group, None)
        values = (store.Delete(space, group.encode()) for space in (NAMESPACE, SOLE_VOTERS))
        await self._commit(store.RemoveGroup(group), *values)

    async def write(self, group: GroupId, persist: Persist) -> None:
        """See `LogStorage.write`.

        Raises:
            StorageError: the store has stopped, so the replica must stop too.
            ValueError: the write would leave a gap in the log, or the group has no log.
        """
        if group not in self._known:
            raise ValueError(f"group {group!r} has no log here; load it, or create it")
        await self._persist(group, persist, [])

    async def write_ahead(self, group: GroupId, index: int, data: bytes) -> None:
        """See `LogStorage.write_ahead`."""
        stored = self._storage.group(group).snapshot
        if stored is None or stored.index < index:
            self._ahead.pop(group, None)
            term = await self._term(group, index)
            self._ahead[group] = data, await self._write_chunks(group, index, term, data)

    # -- writing ---------------------------------------------------------------------------------

    async def _persist(self, group: GroupId, persist: Persist, beside: list[Write]) -> None:
        writes = [*beside, *_track_sole_voter(group, persist)]
        if (hard := persist.hard_state) is not None:
            writes.append(store.SetHardState(group, store.StoredHardState(hard.term, hard.vote)))
        if (snapshot := persist.snapshot) is not None:
            writes.append(await self._write_snapshot(group, snapshot))
        writes += await self._plan_log(group, persist)
        if writes:
            await self._commit(*writes)

    async def _write_snapshot(self, group: GroupId, snapshot: Snapshot) -> Write:
        """Store the data of `snapshot`; return the write that finishes it."""
        data, count = self._ahead.pop(group, (None, 0))
        if data is not snapshot.data:
            count = await self._write_chunks(group, snapshot.index, snapshot.term, snapshot.data)
        rest = encode(msgspec.structs.replace(snapshot, data=b""))
        finished = store.StoredSnapshot(snapshot.index, snapshot.term, count, rest)
        return store.FinishSnapshot(group, finished)

    async def _write_chunks(self, group: GroupId, index: int, term: int, data: bytes) -> int:
        """Store the chunks of a snapshot, one in each commit; return their number."""
        count = 0
        for chunk in _chunks(data, self._chunk_bytes):
            await self._commit(store.SnapshotChunk(group, index, term, count, chunk))
            count += 1
        return count

    async def _plan_log(self, group: GroupId, persist: Persist) -> list[Write]:
        """Return the writes that apply `persist` to the stored entries."""
        state, new = self._storage.group(group), persist.entries
        first, last = state.base_index + 1, state.last_index
        if persist.delete_below is not None:
            first = max(first, persist.delete_below)
        if persist.delete_above is not None:
            last = min(last, persist.delete_above)
        if new and new[-1].index >= last:
            last = min(last, new[0].index - 1)
        writes: list[Write] = []
        if first > last:
            base = new[0].index - 1 if new else max(first - 1, state.base_index)
            writes += _restart_log(group, state, base, persist.snapshot)
        else:
            if last < state.last_index:
                writes.append(store.Truncate(group, last + 1, await self._term(group, last)))
            if first - 1 > state.base_index:
                writes.append(store.Compact(group, first - 1, await self._term(group, first - 1)))
        if new:
            writes.append(
                store.AppendToLog(
                    group, [store.StoredLogEntry(e.index, e.term, encode(e)) for e in new]
                )
            )
        return writes

    async def _term(self, group: GroupId, index: int) -> int:
        return (await self._storage.entries(group, index, index))[0].term

    async def _commit(self, *writes: Write) -> None:
        """Commit `writes`. If the store is overloaded, wait for the commits of other groups first."""
        while True:
            try:
                future = self._storage.commit(*writes)
                break
            except OverloadedError:
                if not self._under_way:
                    raise
                await asyncio.wait([next(iter(self._under_way))])
        self._under_way[future] = None
        future.add_done_callback(lambda done: self._under_way.pop(done, None))
        await future

    # -- reading ---------------------------------------------------------------------------------

    async def _load_snapshot(self, group: GroupId, kept: store.StoredSnapshot | None) -> Snapshot:
        if kept is None:
            return Snapshot()
        chunks = [await self._storage.chunk(group, number) for number in range(kept.chunk_count)]
        record = f"snapshot {kept.index} of group {group!r}"
        snapshot = _decode(_SNAPSHOTS, kept.data, record)
        _check_place((snapshot.index, snapshot.term), (kept.index, kept.term), record)
        return msgspec.structs.replace(snapshot, data=b"".join(chunks))

    async def _load_entries(self, group: GroupId, state: GroupState) -> list[LogEntry]:
        entries: list[LogEntry] = []
        while (first := state.base_index + 1 + len(entries)) <= state.last_index:
            for kept in await self._storage.entries(group, first, state.last_index):
                record = f"entry {kept.index} of group {group!r}"
                entry = _decode(_ENTRIES, kept.data, record)
                _check_place((entry.index, entry.term), (kept.index, kept.term), record)
                entries.append(entry)
        return entries


def _track_sole_voter(group: GroupId, persist: Persist) -> Iterator[Write]:
    """Yield the write that updates `SOLE_VOTERS`, if `persist` has a new configuration."""
    changes = [entry for entry in persist.entries if entry.kind is EntryKind.MEMBERS]
    if changes:
        members = decode_members(changes[-1].data)
    elif persist.snapshot is not None and persist.delete_above == persist.snapshot.index:
        members = persist.snapshot.members  # The snapshot replaces the whole log.
    else:
        return
    # New voters are known to have the log only after the joint configuration.
    voters = members.outgoing or members.voters
    if len(voters) == 1:
        yield store.PutValue(SOLE_VOTERS, group.encode(), voters[0].encode())
    else:
        yield store.Delete(SOLE_VOTERS, group.encode())


def _restart_log(
    group: GroupId, state: GroupState, base: int, snapshot: Snapshot | None
) -> Iterator[Write]:
    """Yield the writes that empty a log and restart it after `base`."""
    if state.last_index > state.base_index:
        yield store.Truncate(group, state.base_index + 1, state.base_term)
    if base != state.base_index:
        # Only a snapshot's term is known here. The term of any other base is never read.
        term = snapshot.term if snapshot is not None and snapshot.index == base else 0
        yield store.Compact(group, base, term)


def _chunks(data: bytes, size: int) -> Iterator[bytes]:
    """Yield the parts of a snapshot; one without data has one empty part."""
    yield data[:size]
    for offset in range(size, len(data), size):
        yield data[offset : offset + size]


def _read_kept(kept: bytes, group: GroupId) -> tuple[str, bytes]:
    record = f"id of the log of group {group!r}"
    version = msgspec.msgpack.decode(kept)[0]
    if version > FORMAT:
        raise StorageMismatchError(
            f"{record} has format {version}; this version of cachegrid reads up to {FORMAT}: update it"
        )
    _, log_id, uuid = _decode(msgspec.msgpack.Decoder(tuple[int, str, bytes]), kept, record)
    return log_id, uuid


def _decode(decoder: msgspec.msgpack.Decoder[T], data: bytes, record: str) -> T:
    """Decode a record. Its checksum was correct, so a failure means that another version wrote it."""
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError) as error:
        raise StorageMismatchError(
            f"{record} cannot be read by this version of cachegrid ({error}); update it"
        ) from error


def _check_place(found: tuple[int, int], expected: tuple[int, int], record: str) -> None:
    if found != expected:
        text = f"{record} has index and term {found} instead of {expected}; it was not used"
        raise CorruptStorageError(text, record)
