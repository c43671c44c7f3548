"""The record format of all stores. A record is a position and packed bytes.

A position is a byte string, which defines the order: the kind, the group or namespace, a NUL, and the rest.

| kind | rest | content |
| --- | --- | --- |
| `c` | index, term (8 bytes each, big-endian), number (4) | a chunk of a snapshot |
| `e` | index (8 bytes) | term (8 bytes), data of an entry |
| `g` | - | state of a group: MessagePack |
| `i` | - (only the kind) | format, cluster, node: MessagePack |
| `k` | the key | a value |
| `n` | - (only the kind) | number of transactions (8 bytes) |

Packed bytes are the xxh3_64 of position and content (8 bytes, big-endian), then the content. The checksum
detects a flipped bit, and also an intact record at the wrong position.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import replace
from xxhash import xxh3_64_digest

from cache.cluster.raft.storage.base import (
    FORMAT,
    AppendToLog,
    Compact,
    Delete,
    FinishSnapshot,
    GroupState,
    Identity,
    PutValue,
    RemoveGroup,
    SetHardState,
    SnapshotChunk,
    StoredLogEntry,
    Truncate,
    Write,
)
from cache.errors import CorruptStorageError, StorageMismatchError

CHECKSUM_BYTES: Final = 8
NAME_BYTES_MAX: Final = 255
IDENTITY_POSITION: Final = b"i"
COUNT_POSITION: Final = b"n"
"""Position of the transaction count; see `sqlite.py`."""

GROUPS: Final = (b"g", b"h")
"""The range of positions that holds the states of groups."""


class PutRecord(msgspec.Struct, frozen=True):
    """Store `packed` at `position`, replacing any record there."""

    position: bytes
    packed: bytes


class Cut(msgspec.Struct, frozen=True):
    """Remove every record from `first` up to, not including, `end`."""

    first: bytes
    end: bytes


Change = PutRecord | Cut


def pack(position: bytes, content: bytes) -> PutRecord:
    """Return the checksummed record of `content` at `position`."""
    return PutRecord(position, xxh3_64_digest(position + content) + content)


def unpack(position: bytes, packed: bytes | None) -> bytes:
    """Return the content of a record.

    Raises:
        CorruptStorageError: the record is missing (None), damaged, or belongs to another position.
    """
    if packed is None:
        raise corrupt(position, "is missing")
    content = packed[CHECKSUM_BYTES:]
    if packed[:CHECKSUM_BYTES] != xxh3_64_digest(position + content):
        raise corrupt(position, "is damaged")
    return content


def corrupt(position: bytes, problem: str) -> CorruptStorageError:
    """Return the error about a record."""
    name = describe(position)
    return CorruptStorageError(f"{name} {problem}; it was not used", name)


def describe(position: bytes) -> str:
    """Return a human-readable name of the record at `position`."""
    kind, (owner, _, rest) = position[:1], position[1:].partition(b"\0")
    name = owner.decode("utf-8", "backslashreplace")
    match kind:
        case b"e":
            return f"entry {_number(rest)} of group {name!r}"
        case b"c":
            return f"chunk {_number(rest[16:])} of snapshot {_number(rest[:8])} of group {name!r}"
        case b"g":
            return f"state of group {name!r}"
        case b"k":
            return f"key {rest!r} of namespace {name!r}"
        case b"n":
            return "number of transactions"
        case _:
            return "identity of the store" if position == IDENTITY_POSITION else repr(position)


def _number(data: bytes) -> int:
    return int.from_bytes(data, "big")


def pack_count(count: int) -> PutRecord:
    """Return the record of the number of transactions."""
    return pack(COUNT_POSITION, count.to_bytes(8, "big"))


def unpack_count(packed: bytes | None) -> int:
    """Return the number of transactions; 0 where there is no record yet.

    Raises:
        CorruptStorageError: the record is damaged.
    """
    return 0 if packed is None else _number(unpack(COUNT_POSITION, packed))


# -- positions -----------------------------------------------------------------------------------


def _owner(kind: bytes, name: str) -> bytes:
    encoded = name.encode()
    if not 0 < len(encoded) <= NAME_BYTES_MAX or b"\0" in encoded:
        raise ValueError(
            f"{name!r}: a group or namespace has a name of 1 to {NAME_BYTES_MAX} bytes without NUL"
        )
    return kind + encoded + b"\0"


def group_position(group: str) -> bytes:
    """Return the position of a group's state."""
    return _owner(b"g", group)


def group_name(position: bytes) -> str:
    """Return the name of the group whose state is at `position`."""
    return position[1:-1].decode("utf-8", "backslashreplace")


def entry_position(group: str, index: int) -> bytes:
    """Return the position of an entry."""
    return _owner(b"e", group) + index.to_bytes(8, "big")


def chunk_position(group: str, index: int, term: int, number: int) -> bytes:
    """Return the position of a chunk."""
    place = index.to_bytes(8, "big") + term.to_bytes(8, "big") + number.to_bytes(4, "big")
    return _owner(b"c", group) + place


def key_position(namespace: str, key: bytes) -> bytes:
    """Return the position of a value."""
    return _owner(b"k", namespace) + key


def _all_of(kind: bytes, group: str) -> Cut:
    owner = _owner(kind, group)
    return Cut(owner, owner[:-1] + b"\x01")


def expected_positions(group: str, state: GroupState) -> Iterator[bytes]:
    """Yield the positions of all entries and chunks that a group must have."""
    for index in range(state.base_index + 1, state.last_index + 1):
        yield entry_position(group, index)
    if (snapshot := state.snapshot) is not None:
        for number in range(snapshot.chunk_count):
            yield chunk_position(group, snapshot.index, snapshot.term, number)


# -- contents ------------------------------------------------------------------------------------


def pack_identity(identity: Identity) -> PutRecord:
    """Return the record of the store's format and identity."""
    content = msgspec.msgpack.encode((FORMAT, identity.cluster, identity.node))
    return pack(IDENTITY_POSITION, content)


def check_identity(packed: bytes | None, expected: Identity, place: str) -> None:
    """Check the store's identity record against `expected`.

    Raises:
        StorageMismatchError: the store belongs to another cluster or node, or has a newer format.
        CorruptStorageError: the record is damaged.
    """
    content = unpack(IDENTITY_POSITION, packed)
    fields = msgspec.msgpack.decode(content)
    check_format(fields[0], place)
    _, cluster, node = fields
    for name, ours, theirs in (
        ("cluster", expected.cluster, cluster),
        ("node", expected.node, node),
    ):
        if ours != theirs:
            raise StorageMismatchError(
                f"{place} belongs to {name} {theirs!r}, not to {ours!r}; give each node a "
                "directory of its own"
            )


def check_format(version: int, place: str) -> None:
    """Check that this library can read the format `version`.

    Raises:
        StorageMismatchError: the format is newer.
    """
    if version > FORMAT:
        raise StorageMismatchError(
            f"{place} has format {version}; this version of cachegrid reads up to {FORMAT}: update it"
        )


def pack_entry(group: str, entry: StoredLogEntry) -> PutRecord:
    """Return the record of an entry."""
    return pack(entry_position(group, entry.index), entry.term.to_bytes(8, "big") + entry.data)


def unpack_entry(group: str, index: int, packed: bytes | None) -> StoredLogEntry:
    """Return the entry in `packed`.

    Raises:
        CorruptStorageError: the record is missing or damaged.
    """
    content = unpack(entry_position(group, index), packed)
    return StoredLogEntry(index, _number(content[:8]), content[8:])


def unpack_group(position: bytes, packed: bytes) -> GroupState:
    """Return the group state in `packed`.

    Raises:
        CorruptStorageError: the record is damaged.
    """
    return msgspec.msgpack.decode(unpack(position, packed), type=GroupState)


# -- writes --------------------------------------------------------------------------------------


@dataclass(slots=True)
class CommitPlan:
    """The effect of a commit: changes of records, and the resulting states of groups."""

    changes: list[Change]
    groups: dict[str, GroupState | None]
    """The new state of each changed group; None for a removed one."""
    incoming: dict[str, tuple[int, int, int] | None]
    """Unfinished snapshots by group: index, term and number of stored chunks."""


def plan(
    writes: Iterable[Write],
    state_of: Callable[[str], GroupState],
    incoming_of: Callable[[str], tuple[int, int, int] | None],
) -> CommitPlan:
    """Return the effect of `writes` without applying them.

    Raises:
        ValueError: a write does not fit the stored state.
    """
    made = CommitPlan([], {}, {})
    for write in writes:
        if isinstance(write, PutValue):
            made.changes.append(pack(key_position(write.namespace, write.key), write.value))
        elif isinstance(write, Delete):
            position = key_position(write.namespace, write.key)
            made.changes.append(Cut(position, position + b"\0"))
        elif isinstance(write, RemoveGroup):
            made.changes += [_all_of(kind, write.group) for kind in (b"c", b"e", b"g")]
            made.groups[write.group] = None
            made.incoming[write.group] = None
        else:
            _plan_group(made, write, state_of, incoming_of)
    for name, state in made.groups.items():
        if state is not None:
            made.changes.append(pack(group_position(name), msgspec.msgpack.encode(state)))
    return made


GroupWrite = SetHardState | AppendToLog | Truncate | Compact | SnapshotChunk | FinishSnapshot


def _plan_group(
    made: CommitPlan,
    write: GroupWrite,
    state_of: Callable[[str], GroupState],
    incoming_of: Callable[[str], tuple[int, int, int] | None],
) -> None:
    name = write.group
    state = (made.groups[name] or GroupState()) if name in made.groups else state_of(name)
    match write:
        case SetHardState():
            state = replace(state, hard_state=write.state)
        case AppendToLog():
            state = _append(made, name, state, write.entries)
        case Truncate():
            state = _truncate(made, state, write)
        case Compact():
            state = _compact(made, state, write)
        case SnapshotChunk() | FinishSnapshot():
            there = made.incoming[name] if name in made.incoming else incoming_of(name)
            if isinstance(write, SnapshotChunk):
                made.incoming[name] = _add_chunk(made, state, write, there)
                return
            state = _finish(made, state, write, there)
            made.incoming[name] = None
    made.groups[name] = state


def _append(
    made: CommitPlan, name: str, state: GroupState, entries: Sequence[StoredLogEntry]
) -> GroupState:
    expected = state.last_index
    for entry in entries:
        expected += 1
        if entry.index != expected:
            raise ValueError(
                f"group {name!r}: entry {entry.index} cannot follow {expected - 1}; truncate first"
            )
        made.changes.append(pack_entry(name, entry))
    if not entries:
        return state
    return replace(state, last_index=expected, last_term=entries[-1].term)


def _truncate(made: CommitPlan, state: GroupState, write: Truncate) -> GroupState:
    if not state.base_index < write.first_index <= state.last_index + 1:
        raise ValueError(
            f"group {write.group!r}: cannot truncate from {write.first_index}, the log has "
            f"{state.base_index + 1} to {state.last_index}"
        )
    first = entry_position(write.group, write.first_index)
    made.changes.append(Cut(first, _all_of(b"e", write.group).end))
    return replace(state, last_index=write.first_index - 1, last_term=write.last_term)


def _compact(made: CommitPlan, state: GroupState, write: Compact) -> GroupState:
    if write.index < state.base_index:
        raise ValueError(
            f"group {write.group!r}: cannot compact to {write.index}, the log begins after {state.base_index}"
        )
    end = entry_position(write.group, write.index + 1)
    made.changes.append(Cut(_all_of(b"e", write.group).first, end))
    state = replace(state, base_index=write.index, base_term=write.term)
    if write.index < state.last_index:
        return state
    return replace(state, last_index=write.index, last_term=write.term)


def _add_chunk(
    made: CommitPlan, state: GroupState, write: SnapshotChunk, there: tuple[int, int, int] | None
) -> tuple[int, int, int]:
    if state.snapshot is not None and write.index <= state.snapshot.index:
        raise ValueError(
            f"group {write.group!r}: index {write.index} is not later than the stored {state.snapshot}"
        )
    expected = (write.index, write.term, write.number)
    if write.number and there != expected:
        raise ValueError(f"group {write.group!r}: received chunk {expected}, expected {there}")
    made.changes.append(
        pack(chunk_position(write.group, write.index, write.term, write.number), write.data)
    )
    return write.index, write.term, write.number + 1


def _finish(
    made: CommitPlan,
    state: GroupState,
    write: FinishSnapshot,
    there: tuple[int, int, int] | None,
) -> GroupState:
    snapshot = write.snapshot
    if there != (snapshot.index, snapshot.term, snapshot.chunk_count):
        raise ValueError(
            f"group {write.group!r}: {snapshot} is not complete; stored so far: {there}"
        )
    everything = _all_of(b"c", write.group)
    first = chunk_position(write.group, snapshot.index, snapshot.term, 0)
    end = chunk_position(write.group, snapshot.index, snapshot.term, snapshot.chunk_count)
    made.changes += [Cut(everything.first, first), Cut(end, everything.end)]
    return replace(state, snapshot=snapshot)
