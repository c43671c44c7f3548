"""A signal handler raises inside a write. The dump must not get its effect without its record."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from types import FrameType
from typing import Any

import pytest

from cache.cluster import Node
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import (
    EntryRecord,
    OperationRecord,
    Replicate,
    ReplicateEach,
)
from cache.cluster.transport.rpc import Peer
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of, run_on

pytestmark = pytest.mark.sim


def is_interrupted(write: Callable[[], object], line_count: int) -> bool:
    """Raise `SystemExit` after `write` has run so many lines; return False if it has fewer."""
    lines, previous = count(), sys.gettrace()

    def trace(_frame: FrameType, event: str, _argument: object) -> Any:  # Any: a trace function
        if event == "line" and next(lines) == line_count:
            raise SystemExit
        return trace

    sys.settrace(trace)
    try:
        write()
    except SystemExit:
        return True
    finally:
        sys.settrace(previous)
    return False


def outcomes(
    write: Callable[[bytes, int], object], has_both: Callable[[bytes, int], tuple[bool, bool]]
) -> set[tuple[bool, bool]]:
    """Interrupt a write at each of its lines; return whether it has left an entry and a record."""
    found = set()
    for line in count():
        key, number = b"%d" % line, 1 + line
        if not is_interrupted(partial(write, key, number), line):
            break
        found.add(has_both(key, number))
    return found


def entry_and_record(node: Node, key: bytes, number: int) -> tuple[bool, bool]:
    replication = node._services.replication
    replication.unsorted.sort()
    replica = replication.replica_of(0)
    return replica.entry("shop", key) is not None, replica.operations.get(number) is not None


@pytest.mark.parametrize("kind", ["record", "plain", "batch"])
def test_an_owner_keeps_an_entry_and_its_record_together_at_every_line(kind: str) -> None:
    async def scenario(cluster: TestCluster) -> None:
        node = node_of(cluster, 0)
        replication, commits = node._services.replication, node._services.repair.merger._commits
        ownership = replication.owned[0]
        replication.policies.of("shop")  # The first lookup has more lines than a whole later write.

        def write(key: bytes, number: int) -> object:
            if kind == "batch":
                return commits.put_each("shop", [0], [key], [b"1"], math.inf, number, 0)
            changes = [("shop", key, Entry(b"1", replication.next_timestamp(), 1, math.inf))]
            if kind == "plain":
                return commits.commit(ownership, changes, plain=number)
            return commits.commit(ownership, changes, [OperationRecord(number, "shop", key, b"1")])

        found = await run_on(cluster, 0, lambda: outcomes(write, partial(entry_and_record, node)))

        assert {(False, False), (True, True)} == found
        await cluster.kill(0)

    run_cluster(scenario, size=1, partition_count=1)


@pytest.mark.parametrize("kind", ["record", "plain", "batch"])
def test_a_backup_keeps_an_entry_and_its_record_together_at_every_line(kind: str) -> None:
    async def scenario(cluster: TestCluster) -> None:
        index = await cluster.owner_of(0)
        owner, node = node_of(cluster, index), node_of(cluster, 1 - index)
        epoch, peer = node.partition_table().rows[0].epoch, Peer(owner.id, owner.address)

        def write(key: bytes, number: int) -> object:
            hlc = node._services.replication.next_timestamp()
            entries = [EntryRecord("shop", key, b"1", hlc, 1, math.inf)]
            records = [OperationRecord(number, "shop", key, b"1")]
            messages = {
                "record": Replicate(
                    partition=0, epoch=epoch, entries=entries, evicted=[], operations=records
                ),
                "plain": Replicate(
                    partition=0,
                    epoch=epoch,
                    entries=entries,
                    evicted=[],
                    operations=[],
                    plain=number,
                ),
                "batch": ReplicateEach(
                    map="shop",
                    partitions=[0],
                    epochs=[epoch],
                    keys=[key],
                    values=[b"1"],
                    hlcs=[hlc],
                    origin=1,
                    ttls=[math.inf],
                    operations=[(number, [0])],
                ),
            }
            return node._rpc._handlers[type(messages[kind])](messages[kind], peer)

        check = partial(entry_and_record, node)
        found = await run_on(cluster, 1 - index, lambda: outcomes(write, check))

        assert {(False, False), (True, True)} == found
        await asyncio.gather(cluster.kill(0), cluster.kill(1))

    run_cluster(scenario, size=2, partition_count=1)
