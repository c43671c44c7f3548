"""A worker process for `test_siblings.py` and `test_hosts.py`: a node that runs the test's commands.

One JSON line at a time:

{"do": "start", "directory": …}   {"do": "members"}   {"do": "set" | "get", "key": …, "value": …}
{"do": "reading", "name": …}      {"do": "stop"}      {"do": "open", "url": …}   {"do": "lock"}

and so on: `do` is a method of `Worker`, and the rest are its arguments.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Any

import cache
from cache.cluster import Node, Siblings, siblings_config


class Worker:
    """One process; it may start a node again after it stopped one."""

    def __init__(self) -> None:
        self.node: Node | None = None

    async def start(self, directory: str, **overrides: Any) -> str:  # Any: field values
        self.node = Node(
            siblings_config("test", discovery=Siblings("test", directory), **overrides)
        )
        await self.node.start()
        return self.node.address

    async def open(self, url: str) -> str:
        opened: Any = cache.open(url)  # Any: of a cluster, as the URL says
        await opened.open()
        self.node = opened.node
        return await self.address()

    async def address(self) -> str:
        assert self.node is not None
        return self.node.address

    async def voters(self) -> list[str]:
        """Return who votes, if the member that stands for the host has a replica."""
        assert self.node is not None
        assert self.node._host_member is not None
        assert self.node._host_member.held is not None
        return self.node._host_member.held.consistent.info()["main"].voters

    async def lock(self) -> int:
        """Take a lock and give it back; return its fencing token."""
        assert self.node is not None
        async with self.node.consistent.lock("nightly", wait=20) as token:
            return int(token)

    async def stands_for_host(self) -> bool:
        assert self.node is not None
        return self.node._host_member is not None and self.node._host_member.held is not None

    async def redis_port(self) -> str | None:
        assert self.node is not None
        return self.node.resp_address

    async def import_all(self) -> None:
        """Answer, once this process has imported everything."""

    async def stop(self) -> None:
        assert self.node is not None
        await self.node.close()

    async def members(self) -> list[str]:
        assert self.node is not None
        return sorted(member.id for member in self.node.members())

    async def data_members(self) -> list[str]:
        assert self.node is not None
        return sorted(member.id for member in self.node.members() if member.holds_data)

    async def set(self, key: str, value: Any) -> None:  # Any: JSON
        assert self.node is not None
        await self.node.map("m").set(key, value)

    async def get(self, key: str) -> Any:  # Any: JSON
        assert self.node is not None
        return await self.node.map("m").get(key)

    async def incr(self, keys: list[str]) -> list[int]:
        assert self.node is not None
        return [await self.node.map("m").incr(key) for key in keys]

    async def waiting_partitions(self) -> int:
        assert self.node is not None
        return self.node.stats().awaiting_dumps

    async def has_valid_table(self) -> bool:
        """Return whether a stall that began now would count from the current table."""
        assert self.node is not None
        return self.node._services.upkeep._valid_table is self.node.partition_table()

    async def fork(self) -> bool:
        """Fork a child that exits at once; return whether it had dropped the shared memory."""
        if not (child := os.fork()):
            os._exit("memfd:cachegrid" in Path("/proc/self/maps").read_text())  # noqa: ASYNC240
        return not (await asyncio.to_thread(os.waitpid, child, 0))[1]

    async def hold_lock(self) -> int:
        """Take the lock and keep it; return its token."""
        assert self.node is not None
        return int(await self.node.consistent.lock("nightly").acquire(wait=30))

    async def count(self) -> int:
        assert self.node is not None
        return await self.node.consistent.counter("n").add()

    async def settled(self) -> bool:
        assert self.node is not None
        return self.node.stats().settled

    async def reading(self, name: str) -> float:
        assert self.node is not None
        return float(self.node.stats().readings.get(name, 0))


async def main() -> None:
    worker = Worker()
    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        result = await getattr(worker, command.pop("do"))(**command)
        sys.stdout.write(json.dumps(result) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main())
