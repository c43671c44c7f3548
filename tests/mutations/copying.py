"""Planted mutations of copying partitions: bulk fills, columns and partition tables."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    always,
    assign,
    condition,
    drop,
    instead,
    never,
    returns,
    skip,
    swap,
)

ASSIGNMENT_TESTS: Final = "tests/unit/cluster/partitions/test_assignment.py"
RULES: Final = "tests/unit/cluster/partitions/test_coordinator_rules.py"
CHUNK_TESTS: Final = "tests/unit/cluster/replication/test_chunks.py"
TABLE_TESTS: Final = "tests/unit/cluster/partitions/test_table.py"
TESTS: Final = "tests/integration/cluster/test_copying.py"
DIGEST_TESTS: Final = "tests/unit/cluster/replication/test_digest.py"
FILL_TESTS: Final = "tests/unit/cluster/replication/test_fill.py"
FOLLOWING_TESTS: Final = "tests/integration/cluster/test_following_tables.py"

CONFIRMATIONS: Final = "tests/integration/cluster/test_confirmations.py"

COPYING_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "drop a stray copy without asking the coordinator",
        "Repair._offer",
        never("partitions"),
        CONFIRMATIONS,
    ),
    Mutation(
        "call a copy complete without the results that make retries safe",
        "Repair._complete_one",
        skip("send_operations"),
        CONFIRMATIONS,
    ),
    Mutation(
        "copying: report complete copies with the last one only",
        "Repair._complete_one",
        condition("bringing_up", "self._clock.monotonic() < 0"),
        TESTS,
    ),
    Mutation(
        "copying: take no notice of copies that are missing",
        "Copier._window_to",
        assign("is_urgent replica_count", "False"),
        TESTS,
    ),
    Mutation(
        "copying: a small message closes the window like a whole chunk",
        "Window.add",
        assign("is_full", "self._bytes > 0"),
        TESTS,
    ),
    Mutation(
        "let anybody report that a copy is complete",
        "PartitionService._on_caught_up",
        drop("table", at=(2, 2)),
        CONFIRMATIONS,
    ),
    Mutation(
        "copying: an entry is put over a later one",
        "PartitionReplica.fill",
        assign("is_new isdisjoint", "True"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: of two versions of a key in one batch the last one stays",
        "PartitionReplica.fill",
        drop("keys"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: a listener hears nothing", "PartitionReplica.fill", drop("listener"), FILL_TESTS
    ),
    Mutation(
        "copying: a view misses what is filled in",
        "PartitionReplica.fill",
        drop("views"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: no books are kept of what is filled in",
        "PartitionReplica.fill",
        drop("bookkeeping"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: entries that are filled in never end",
        "PartitionReplica._add",
        swap("NO_END", "0"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: memory of what is filled in does not count",
        "PartitionReplica._add",
        instead("count ENTRY_BYTES", "self._count(size)"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: the total of a digest misses what is filled in",
        "Digest.add",
        instead("total", "reduce(xor, digests, self.total)"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: buckets are cut by what partitions are cut by",
        "add_to_buckets",
        swap("hashed >> _BUCKET_SHIFT", "hashed % BUCKET_COUNT"),
        DIGEST_TESTS,
    ),
    Mutation(
        "copying: a digest forgets what was in it",
        "Digest.add",
        assign("total", "reduce(xor, digests, 0)"),
        DIGEST_TESTS,
    ),
    Mutation(
        "copying: buckets do not tell an end from what it ends",
        "PartitionReplica.bucket_digests",
        assign("origins", "[entry.origin for entry in entries.values()]"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: a digest goes by the first origin only",
        "PartitionReplica._add",
        swap("[e.origin for e in entries]", "[e.origin for e in entries][:1] * len(fresh)"),
        FILL_TESTS,
    ),
    Mutation(
        "copying: a tombstone comes back as a live entry", "entries_of", drop("values"), CHUNK_TESTS
    ),
    Mutation(
        "copying: one time to live is taken for that of all",
        "Cutter.cut",
        assign("is_endless", "ends[0] == math.inf"),
        CHUNK_TESTS,
    ),
    Mutation(
        "copying: one origin is taken for that of all", "Cutter.cut", always("count"), CHUNK_TESTS
    ),
    Mutation(
        "copying: a message has whatever size its first entries let expect",
        "Cutter._take",
        condition("present", "size"),
        CHUNK_TESTS,
    ),
    Mutation(
        "copying: the rest of a slice that was cut is left out",
        "Cutter._take",
        assign("at len", "max(1, space // self._entry_bytes)"),
        CHUNK_TESTS,
    ),
    Mutation(
        "copying: keys that are gone stop it",
        "Cutter._take",
        assign("present key", "list(keys)"),
        CHUNK_TESTS,
    ),
    Mutation(
        "copying: a time to live that may be too long is not noted",
        "is_mortal",
        returns("value is not None and ttl == NEVER"),
        CHUNK_TESTS,
    ),
    Mutation(
        "copying: columns of any length are taken",
        "CopyEntries.__post_init__",
        condition("counts", "count and sum(self.counts) < 0"),
        "tests/unit/cluster/wire/test_copy_entries.py",
    ),
    Mutation(
        "copying: an older owner goes on copying",
        "Holder._on_copy_entries",
        skip("check_epoch"),
        TESTS,
    ),
    Mutation(
        "copying: an owner before is not fenced",
        "Holder._on_copy_entries",
        skip("raise_fence"),
        TESTS,
    ),
    Mutation(
        "copying: a stalled holder takes lives that may have grown old",
        "Holder._on_copy_entries",
        swap("mortal(message)", "not mortal(message)"),
        TESTS,
    ),
    Mutation(
        "copying: later versions of a holder stay unknown",
        "Holder._fill",
        condition("is_later", "not replica.is_later(name, key, entry)"),
        TESTS,
    ),
    Mutation(
        "copying: a chunk that was long on the way counts as taken",
        "Copier._confirmed",
        never("TRANSIT_MAX"),
        "tests/integration/cluster/test_ttl_in_transit.py",
    ),
    Mutation(
        "copying: what never ends counts as too long on the way, too",
        "is_mortal",
        drop("NEVER"),
        "tests/integration/cluster/test_ttl_in_transit.py",
    ),
    Mutation(
        "copying: a hand-over waits no longer for writes that have a long way",
        "Handover.release",
        assign("timeout", "DRAIN_TIMEOUT"),
        TESTS,
    ),
    Mutation(
        "copying: a member far away misses writes because of the way",
        "Sender._timeout",
        drop("to"),
        "tests/integration/cluster/test_join.py",
    ),
    Mutation(
        "copying: every copy counts as empty", "Repair._compare", swap("count == 0", "True"), TESTS
    ),
    Mutation(
        "copying: an empty copy is asked what is in it",
        "Repair._compare",
        swap("count == 0", "False"),
        TESTS,
    ),
    Mutation(
        "copying: the window is for each partition by itself",
        "Copier._window_to",
        returns("Window(chunks, config.chunk_bytes)"),
        TESTS,
    ),
    Mutation(
        "tables: a complete copy is not looked at", "Coordinator.caught_up", skip("reported"), RULES
    ),
    Mutation(
        "tables: a released partition is not looked at",
        "Coordinator.released",
        skip("reported"),
        RULES,
    ),
    Mutation(
        "tables: a refused epoch is not looked at", "Coordinator.renew", skip("reported"), RULES
    ),
    Mutation(
        "tables: a struck copy is not looked at",
        "Coordinator.strike",
        skip("reported"),
        f"{RULES}::test_a_struck_copy_joins_anew",
    ),
    Mutation(
        "tables: rows stay as they are when members die",
        "Coordinator._forget_moving",
        drop("isdisjoint", at=(2, 2)),
        f"{RULES}::test_a_leaver_that_dies_is_replaced_in_every_row",
    ),
    Mutation(
        "tables: rows stay as they are when targets change",
        "Coordinator._forget_moving",
        drop("targets partition", at=(2, 2)),
        RULES,
    ),
    Mutation(
        "tables: who is to release is forgotten",
        "Coordinator._next_rows",
        assign("still row", "(row, None)"),
        RULES,
    ),
    Mutation(
        "tables: rows stay as they are when a split heals",
        "Coordinator._forget_moving",
        drop("merged"),
        f"{RULES}::test_every_epoch_begins_anew_after_a_split_at_rest",
    ),
    Mutation(
        "tables: a row goes into another place",
        "Table._taken",
        swap("changed[place]", "changed[-1 - place]"),
        TABLE_TESTS,
    ),
    Mutation(
        "tables: changes to one table are made to another",
        "Table.with_changes",
        skip("require base"),
        TABLE_TESTS,
    ),
    Mutation(
        "tables: a place counts from the end",
        "Table.with_changes",
        swap("0 <= place < len(self.rows)", "place < len(self.rows)"),
        TABLE_TESTS,
    ),
    Mutation(
        "tables: a holder may be without an address",
        "Table.with_changes",
        condition("addresses", "not table.addresses"),
        TABLE_TESTS,
    ),
    Mutation(
        "tables: whoever has another table is sent changes for ever",
        "PartitionService._push_once",
        (skip("pop"), swap("base is not None", "base is None")),
        TESTS,
    ),
    Mutation(
        "tables: a copy is given to two members",
        "_give_directly",
        condition("given", "item is not None"),
        ASSIGNMENT_TESTS,
    ),
    Mutation(
        "tables: a member is given more than its share",
        "_give_directly",
        skip("full taker loads"),
        ASSIGNMENT_TESTS,
    ),
    Mutation(
        "tables: who left a partition to another offers it on",
        "_Offers.promote",
        instead("pop", "offered[other].get(partition)"),
        ASSIGNMENT_TESTS,
    ),
    Mutation(
        "tables: a copy yet to be made becomes an owner at once",
        "_Layout.balance_owners",
        drop("fresh"),
        ASSIGNMENT_TESTS,
    ),
    Mutation(
        "tables: members are sent the table before",
        "_TableUpdates.message",
        skip("clear"),
        FOLLOWING_TESTS,
    ),
    Mutation(
        "tables: every fifth is told to nobody",
        "PartitionService._adopt",
        instead("announce", "if table.id.version % 5:\n    self._announce(old)"),
        FOLLOWING_TESTS,
    ),
    Mutation(
        "tables: a row counts as changed only when its owner is another",
        "Table.changed_since",
        condition("before", "before.owner != row.owner"),
        FOLLOWING_TESTS,
    ),
    Mutation(
        "tables: a partition that was not handed over is not served again",
        "ReplicationService._on_table",
        swap("dict.fromkeys((*new.changed_since(old), *frozen))", "new.changed_since(old)"),
        TESTS,
    ),
    Mutation(
        "tables: copies that are gone take room for ever",
        "MemoryBudget.follow",
        skip("subtract"),
        "tests/unit/cluster/replication/test_room.py",
    ),
)
