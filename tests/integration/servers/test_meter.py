"""The counts of the meter, for calls that only their owner can count."""

from __future__ import annotations

import pytest

from cache.cluster import ClusterClient, ClusterConfig, NearCache, Node


@pytest.mark.slow
async def test_each_call_of_a_client_counts_once_whichever_message_carries_it() -> None:
    async with (
        Node(ClusterConfig.local(partition_count=8)) as node,
        ClusterClient([node.address]) as client,
    ):
        node.inspect("metrics")  # The first look starts the meter.

        async with client.map("piped").pipeline() as batch:
            batch.set("ada", 1)
            batch.get("ada")
            batch.get("bob")
        await client.map("deleted").delete_many(range(3))
        await client.map("near", near_cache=NearCache()).get("ada")

        maps = node.inspect("metrics")["maps"]
        counts = {name: (one["client_reads"], one["client_writes"]) for name, one in maps.items()}
        assert {"piped": (2, 1), "deleted": (0, 3), "near": (1, 0)} == counts
