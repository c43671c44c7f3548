"""Real siblings read shared memory while its owners fork, are paused and are killed."""

from __future__ import annotations

import asyncio
import signal
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cache.cluster import Node
from cache.cluster.maps import DistributedMap
from cache.cluster.shared_reads.cells import name_prefix
from tests.integration.cluster.test_siblings import Worker, config, holders, place, workers
from tests.integration.waiting import eventually

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="needs robust mutexes"),
]


class Readers:
    """Writes rising numbers, and reads them in a thread, also through mappings that it never drops."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.users: DistributedMap[Any] = node.map("m")
        self.acknowledged: dict[str, int] = {}
        self.kept: dict[str, Callable[[], Any]] = {}
        self.stale: list[tuple[str, int]] = []
        self.stop = threading.Event()

    def read(self) -> None:
        while not self.stop.wait(0.001):
            for key, kept in list(self.kept.items()):
                least = self.acknowledged[key]
                seen = (self.users.read_here(key, None), kept())
                self.stale += [(key, one) for one in seen if one is not None and one < least]

    async def write(self, key: str) -> None:
        number = self.acknowledged.get(key, 0) + 1
        await self.users.set(key, number)
        self.acknowledged[key] = number

    async def share_key_of(self, worker: Worker) -> str:
        """Return a key of the worker, once it is read from shared memory."""
        address = await worker.do("address")
        (owner,) = (one.id for one in self.node.members() if one.address == address)
        key = next(f"k{n}" for n in range(1000) if self.users.owner_of(f"k{n}") == owner)

        async def is_shared() -> bool:
            await self.write(key)
            return bool(await self.users.get(key) == self.users.read_here(key, None))

        await eventually(is_shared, within=20, what="a read of shared memory")
        cells = self.node._services.shared_reader.cells[self.users.partition_of(key)]
        assert cells is not None
        name, decode = name_prefix("m") + b"s" + key.encode(), self.users._access.decode
        self.kept[key] = lambda: decode(fields[0]) if (fields := cells.read(name)) else None
        return key

    async def settle(self, count: int) -> None:
        async def is_settled() -> bool:
            owners = {row.owner for row in self.node.partition_table().rows}
            return count == len(owners) == len(holders(self.node)) and self.node.stats().settled

        await eventually(is_settled, within=30, what=f"{count} owners")


async def test_no_stale_value_is_read_while_owners_fork_pause_and_die() -> None:
    with tempfile.TemporaryDirectory(prefix="pc") as folder:
        settings = config(Path(folder), partition_count=8, leave_timeout=1.0)
        async with workers(2) as (killed, paused), Node(settings) as node:
            for worker in (killed, paused):
                await worker.do("start", **place(Path(folder)), partition_count=8)
            readers = Readers(node)
            await readers.settle(3)
            async with asyncio.TaskGroup() as group:
                group.create_task(asyncio.to_thread(readers.read))
                try:
                    await _fork_and_kill(readers, killed)
                    await _pause(readers, paused)
                finally:
                    readers.stop.set()

    assert [] == readers.stale


async def _fork_and_kill(readers: Readers, owner: Worker) -> None:
    key = await readers.share_key_of(owner)
    assert await owner.do("fork"), "the child still maps the memory"

    async def is_valid() -> bool:  # A loaded machine may let the lease lapse briefly.
        return bool(readers.acknowledged[key] == readers.kept[key]())

    await eventually(is_valid, within=5, what="a cell that outlives the fork")
    await owner.kill()
    assert readers.kept[key]() is None
    await readers.write(key)
    await readers.settle(2)


async def _pause(readers: Readers, owner: Worker) -> None:
    key = await readers.share_key_of(owner)
    owner.process.send_signal(signal.SIGSTOP)
    await readers.settle(1)
    await readers.write(key)
    assert readers.kept[key]() is None

    owner.process.send_signal(signal.SIGCONT)
    await readers.settle(2)
    assert readers.acknowledged[key] == await readers.users.get(key)
