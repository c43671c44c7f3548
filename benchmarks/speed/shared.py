"""Reads of a sibling's keys from shared memory, and the same reads by message."""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import AsyncExitStack
from typing import Final

import cache
from benchmarks.bars import Bar, ratios
from benchmarks.bench_local import Round, alternate, await_each
from benchmarks.bench_map import BATCH, KEYS, VALUE, settled
from benchmarks.speed.calls import here_each, scattered
from benchmarks.speed.report import Report
from benchmarks.support import Operation, pin
from benchmarks.workers import MAP, start_worker
from cache.cluster import Node, Siblings, siblings_config
from cache.cluster.maps.caller import DistributedMap
from cache.cluster.shared_reads.cells import BATCH_KEYS_MAX

ATTACH_SECONDS: Final = 0.5
"""Time for the first read to make this member map its sibling's memory."""


async def measure(report: Report) -> None:
    """Measure the reader's processor time for each key, and the rate against messages."""
    placement = report.arguments.placement
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="pc"))
        await start_worker(stack, "member", placement=placement, index=1, siblings=folder)
        pin(0, placement, index=0)
        config = siblings_config("bench", discovery=Siblings("bench", folder), leave_timeout=1.0)
        node = await stack.enter_async_context(Node(config))
        await settled(node, 2, 2)
        users: DistributedMap[bytes] = node.map(MAP)
        await users.set_many(dict.fromkeys(KEYS, VALUE))
        remote = [key for key in KEYS if users.owner_of(key) != node.id]
        await users.get(remote[0])
        await asyncio.sleep(ATTACH_SECONDS)

        rounds: dict[str, Round] = {
            "awaited": await_each(users.get),
            "no await": here_each(users),
        }
        times = await alternate(rounds, scattered(remote), 3 * report.arguments.rounds)
        for way, taken in times.items():
            limit = (3.0 if cache.accelerated else 5.0) if way == "awaited" else None
            bar = Bar(f"read of a sibling's key, {way}", limit, "µs", is_least=False)
            report.note(bar, ratios(taken, [1000.0] * len(taken)))
        await _against_messages(report, users, node.map(MAP), remote)


async def _against_messages(
    report: Report, users: DistributedMap[bytes], plain: DistributedMap[bytes], remote: list[str]
) -> None:
    plain._access.shared = None

    async def ours(n: int) -> None:
        await users.get(remote[n % len(remote)])

    async def theirs(n: int) -> None:
        await plain.get(remote[n % len(remote)])

    await report.contest(Bar("read of a sibling's key, against a message", None), ours, theirs)
    for count in (10, 30, BATCH):
        limit = 1.0 if count <= BATCH_KEYS_MAX else None  # Otherwise both sides send a message.
        bar = Bar(f"get_many of {count} of a sibling's keys, against a message", limit)
        await report.contest(bar, _batch(users, remote, count), _batch(plain, remote, count))


def _batch(users: DistributedMap[bytes], keys: list[str], count: int) -> Operation:
    async def get_many(n: int) -> None:
        start = n * count % (len(keys) - count)
        await users.get_many(keys[start : start + count])

    return get_many
