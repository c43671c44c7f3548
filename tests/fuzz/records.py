"""The record targets: partition tables and stored entries as a peer sends them."""

from __future__ import annotations

import math
from random import Random
from typing import Final, TypeVar

import msgspec

from cache.cluster.partitions.messages import PushTable, TableChanges, TableRecord
from cache.cluster.placement.table import EPOCH_MAX, VERSION_MAX, Table
from cache.cluster.replication.chunks import Cutter
from cache.cluster.replication.entries import entries_of, entry_of, for_each, to_record
from cache.cluster.replication.messages import CopyEntries, EntryRecord
from cache.cluster.replication.replica import PartitionReplica, read_values
from cache.cluster.wire.encoding import encode_message
from cache.errors import RemoteProtocolError
from tests.fuzz import seeds
from tests.fuzz.base import Target, expect
from tests.fuzz.mutate import mutate_body

PARTITIONS: Final = 8
LIFETIME: Final = 600.0
TABLES: Final = msgspec.msgpack.Decoder(TableRecord)
CHANGES: Final = msgspec.msgpack.Decoder(TableChanges)
CHUNKS: Final = msgspec.msgpack.Decoder(CopyEntries)
ENTRIES: Final = msgspec.msgpack.Decoder(EntryRecord)

R = TypeVar("R")


class TableTarget(Target):
    """Checks that a table is either rejected, or is valid and can be forwarded."""

    name = "tables"
    mutation = staticmethod(mutate_body)

    def seeds(self, rng: Random) -> list[bytes]:
        return seeds.tables(rng)

    def feed(self, data: bytes) -> str:
        record = _decoded(TABLES, data)
        if record is None:
            return "not a table"
        try:
            table = Table.from_record(record, PARTITIONS)
        except RemoteProtocolError as error:
            return str(error)[:40]
        _check_table(table)
        return "table"


class ChangesTarget(Target):
    """Checks that changes are either rejected or give a valid table, and never modify the base table."""

    name = "table-changes"
    mutation = staticmethod(mutate_body)

    def __init__(self) -> None:
        self._base = Table.from_record(seeds.a_table(), PARTITIONS)
        self._before = self._base.to_record()

    def seeds(self, rng: Random) -> list[bytes]:
        return seeds.table_changes(rng)

    def feed(self, data: bytes) -> str:
        record = _decoded(CHANGES, data)
        if record is None:
            return "not changes"
        try:
            table = self._base.with_changes(record)
        except RemoteProtocolError as error:
            return str(error)[:40]
        finally:
            expect(
                self._base.to_record() == self._before, "the table that changes were to is another"
            )
        _check_table(table)
        touched = table.changed_since(self._base)
        expect(set(touched) <= set(record.places), "a row changed that was not sent")
        again = self._base.with_changes(table.changes_record(self._base))
        expect(again == table, "changes changed on the wire")
        return "changes"


def _check_table(table: Table) -> None:
    """Check that a table accepted from a peer is valid and can be forwarded."""
    expect(len(table.rows) == PARTITIONS, "a table of another size")
    expect(0 <= table.id.version <= VERSION_MAX, "a version out of range")
    for row in table.rows:
        expect(0 <= row.epoch <= EPOCH_MAX, "an epoch out of range")
        expect(len(set(row.holders)) == len(row.holders), "a holder twice")
        expect(set(row.holders) <= set(table.addresses), "a holder without an address")
    encode_message(PushTable(table.to_record()))
    again = Table.from_record(table.to_record(), PARTITIONS)
    expect(again == table, "a table changed on the wire")
    table.held_by(table.id.coordinator)


class ReplicaTarget(Target):
    """Checks that an entry is either rejected, or is stored, expires and can be forwarded."""

    name = "replica"
    mutation = staticmethod(mutate_body)

    def __init__(self) -> None:
        self._now = 1000.0
        self._replica = PartitionReplica(tombstone_lifetime=LIFETIME)

    def seeds(self, rng: Random) -> list[bytes]:
        return seeds.entries(rng)

    async def reset(self) -> None:
        self.__init__()  # type: ignore[misc]  # a replica is cheap to recreate

    def feed(self, data: bytes) -> str:
        record = _decoded(ENTRIES, data)
        if record is None:
            return "not an entry"
        entry = entry_of(
            record.value,
            record.hlc,
            record.origin,
            record.ttl,
            now=self._now,
            tombstone_lifetime=LIFETIME,
        )
        expect(not math.isnan(entry.expires_at), "an entry that ends at no instant")
        replica, name, key = self._replica, record.map, record.key
        stored = replica.apply(name, key, entry)
        expect(not replica.apply(name, key, entry), "a replayed entry was applied again")
        held = replica.entry(name, key)
        assert held is not None, "what was applied is held"
        expect(held.version >= entry.version, "an older version won")
        msgspec.msgpack.encode(to_record(name, key, held, self._now))
        self._now += 0.3
        replica.sweep(self._now, 100)
        replica.versions(range(64))
        expect(replica.size_bytes >= 0 <= replica.entry_count, "a negative size")
        return f"{stored} {held.value is None} {held.expires_at == math.inf}"


class ChunkTarget(Target):
    """Checks that storing, reading and cutting whole columns equals doing it entry by entry."""

    name = "chunks"
    mutation = staticmethod(mutate_body)

    def __init__(self) -> None:
        self._bulk, self._single = (PartitionReplica(tombstone_lifetime=LIFETIME) for _ in range(2))

    def seeds(self, rng: Random) -> list[bytes]:
        return [encode_message(seeds.copy_entries(rng)) for _ in range(40)]

    async def reset(self) -> None:
        self.__init__()  # type: ignore[misc]  # replicas are cheap to recreate

    def feed(self, data: bytes) -> str:
        chunk = _decoded(CHUNKS, data)
        if chunk is None:
            return "not a chunk"
        bulk, single, name, keys = self._bulk, self._single, chunk.maps[0], chunk.keys
        columns = (chunk.values, chunk.hlcs, chunk.origins, chunk.ttls)
        skipped = bulk.fill(name, keys, entries_of(*columns, now=5.0, tombstone_lifetime=LIFETIME))
        origins, ttls = for_each(chunk.origins, len(keys)), for_each(chunk.ttls, len(keys))
        for key, *row in zip(keys, chunk.values, chunk.hlcs, origins, ttls, strict=True):
            single.apply(name, key, entry_of(*row, now=5.0, tombstone_lifetime=LIFETIME))  # type: ignore[arg-type]  # one row
        expect(bulk.entries(name) == single.entries(name), "other entries")
        sums = [(r.digest(), r.entry_count, r.value_count, r.size_bytes) for r in (bulk, single)]
        expect(sums[0] == sums[1], "another digest or size")
        values = read_values([bulk], name, [0] * len(keys), keys, 6.0, lambda *_: b"not readable")
        if name in bulk.readable:
            expect(values == [single.get(name, key, 6.0) for key in keys], "other values")
        cut = Cutter(bulk, {name: keys}, 2**30).cut(1, 2, 6.0)
        hlcs = [single.version(name, key)[0] for key in keys]
        expect(cut is not None and (cut.keys, cut.hlcs) == (keys, hlcs), "other columns")
        return f"{len(keys)} {len(skipped)} {values.count(None)}"


def _decoded(decoder: msgspec.msgpack.Decoder[R], data: bytes) -> R | None:
    """Return the record, validated as inside a message, or None if it is rejected."""
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
