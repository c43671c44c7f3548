"""Counts the files and functions of the library that one operation passes: `python -m tests.support.walk`.

The operation runs in the simulator, on all members that take part. It is repeated, and only functions that
every repetition passes count, which leaves out gossip and first-use work. Comprehensions do not count.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

import cache
from cache.cluster import Node
from cache.testing import TestCluster, run_cluster

PACKAGE: Final = Path(cache.__file__).parent
REPETITIONS: Final = 5


async def trace(operation: Callable[[], Awaitable[object]], *, only_here: bool) -> list[CodeType]:
    """Return the functions that `operation` enters, in order; with `only_here`, on the calling member."""
    loop, entered = asyncio.get_running_loop(), dict[CodeType, None]()

    def hook(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and (not only_here or asyncio.get_running_loop() is loop):
            entered[frame.f_code] = None

    sys.setprofile(hook)
    try:
        await operation()
    finally:
        sys.setprofile(None)
    return list(filter(_is_library, entered))


def _is_library(code: CodeType) -> bool:
    folders = Path(code.co_filename).parents
    return PACKAGE in folders and PACKAGE / "testing" not in folders and code.co_name[0] != "<"


async def walk(
    operation: Callable[[], Awaitable[object]], *, only_here: bool = False
) -> list[CodeType]:
    """Return the functions that every repetition of `operation` enters."""
    await operation()
    first, *others = [await trace(operation, only_here=only_here) for _ in range(REPETITIONS)]
    return [code for code in first if all(code in other for other in others)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--list", action="store_true", help="name each function")
    options = parser.parse_args()

    def show(name: str, codes: list[CodeType]) -> None:
        print(f"{name}: {len({code.co_filename for code in codes})} files, {len(codes)} functions")
        for code in codes if options.list else ():
            print(f"  {Path(code.co_filename).relative_to(PACKAGE)}: {code.co_qualname}")

    async def on_leader(node: Node) -> None:
        users, counter = node.map("users"), node.consistent.counter("visits")
        key = next(key for key in map(str, range(100)) if users.owner_of(key) != node.id)
        show("remote set with one backup", await walk(lambda: users.set(key, 1)))
        show("remote get", await walk(lambda: users.get(key)))
        show("Raft commit on the leader", await walk(lambda: counter.add(1), only_here=True))

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).run(lambda node: node.consistent.counter("visits").add(1))
        await cluster.member(await cluster.wait_for_leader()).run(on_leader)

    run_cluster(scenario, size=3, seed=1)


if __name__ == "__main__":
    main()
