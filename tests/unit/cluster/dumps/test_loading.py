"""A dump is sent to its owners in batches of a limited size."""

from __future__ import annotations

from unittest.mock import Mock

from cache.cluster.config import ClusterConfig
from cache.cluster.dumps.file import Block
from cache.cluster.dumps.loading import DumpLoader
from cache.cluster.dumps.rules import DeleteHistory
from cache.cluster.replication.messages import Offer
from cache.cluster.replication.operations import size_of_entries
from cache.cluster.wire.messages import NEVER


async def test_each_offer_fits_into_a_chunk_and_counts_as_progress() -> None:
    """Each entry of an offer repeats the name of its map. A large offer times out on a slow link."""
    config, count = ClusterConfig(), 200
    keys = [b"%d" % number for number in range(count)]
    block = Block(0, ["m" * 1000], [count], keys, [b""] * count, [1] * count, [1], [NEVER])
    dump = Mock(blocks=lambda: iter([block]), written_at=0.0, evicted=[])
    folder = Mock(clock=Mock(monotonic=lambda: 0.0))
    replication = Mock(config=config, policies=Mock(of=lambda _: Mock(max_idle=60.0)))
    sizes: list[int] = []

    async def bring(offer: Offer) -> None:
        sizes.append(size_of_entries(offer.entries))

    loader = DumpLoader(folder, replication, Mock(bring=bring))

    assert count == await loader.send(dump, DeleteHistory(), lambda: False)
    assert max(sizes) <= config.chunk_bytes
    assert len(sizes) == replication.note_transfer.call_count
