"""The blocks of a dump carry the operation records of their entries."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from cache.cluster.dumps import writing
from cache.cluster.replication.messages import OperationRecord
from cache.cluster.replication.operations import with_keys
from cache.codec import encode_key
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of


def test_a_block_examines_only_the_records_of_its_own_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """A scan of all records for each block makes the dump of a large partition outlast the exit."""
    examined: list[int] = []

    def counting(
        operations: list[OperationRecord], keys: Iterable[tuple[str, bytes]], maps: Iterable[str]
    ) -> list[OperationRecord]:
        examined.extend(one.id for one in operations)
        return with_keys(operations, keys, maps)

    monkeypatch.setattr(writing, "with_keys", counting)

    async def scenario(cluster: TestCluster) -> None:
        await (
            cluster.member(0).map("m").set_many(dict.fromkeys(range(4), bytes(writing.BLOCK_BYTES)))
        )
        replica = node_of(cluster, 0)._services.replication.replicas[0]
        for number, key in enumerate([b"", *map(encode_key, range(4))], 1):
            replica.operations.remember(OperationRecord(number, "m", key, b"result"))

        blocks = list(writing._blocks(0, replica, 0.0))

        assert len(blocks) == 4
        assert all({b"", *block.keys} == {one.key for one in block.done} for block in blocks)
        assert sum(len(block.done) for block in blocks) == len(examined)

    run_cluster(scenario, size=1, partition_count=1)


def test_a_record_is_dumped_although_its_entry_is_gone() -> None:
    """A caller may repeat the operation after the restart."""
    record = OperationRecord(1, "m", encode_key("evicted"), b"result")

    async def scenario(cluster: TestCluster) -> None:
        replica = node_of(cluster, 0)._services.replication.replicas[0]
        replica.operations.remember(record)

        blocks = writing._blocks(0, replica, 0.0)

        assert [record.id] == [one.id for block in blocks for one in block.done]

    run_cluster(scenario, size=1, partition_count=1)
