"""One worker process, and the journal in which all workers record what they see."""

from __future__ import annotations

import asyncio
import logging
import random
import signal
from collections.abc import Sequence
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, Final

import cache

KEYS: Final = tuple(f"key:{number}" for number in range(2000))
COUNTERS: Final = tuple(f"counter:{number}" for number in range(8))
DELETED: Final = "deleted"

ALARMS: Final = (
    *("partitions.lost", "leaving.incomplete", "dumps.incomplete"),
    *("dumps.torn", "dumps.outlived", "dumps.stale_start"),
)
"""Warnings of loss, which an orderly reload must not cause."""

ROUND_INTERVAL: Final = 0.06
"""Seconds between two rounds of calls."""

journal = logging.getLogger(__name__)


def run(url: str, path: Path, is_up: Event, *, fills: bool) -> None:
    """Use the cache at `url` until SIGTERM, and append to the journal at `path`."""
    line = "%(created).3f %(process)d %(message)s"
    logging.basicConfig(filename=path, level=logging.INFO, format=line, force=True)
    asyncio.run(_work(url, is_up, fills=fills))


async def _work(url: str, is_up: Event, *, fills: bool) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    journal.info("STARTING %s", url)
    async with cache.open(url) as shop:
        if fills:
            await fill(shop, KEYS)
        is_up.set()
        journal.info("UP")
        while not stop.is_set():
            await use(shop, random.choice(COUNTERS), random.sample(KEYS, 10))
            await asyncio.sleep(ROUND_INTERVAL)
        journal.info("STOPPING")
    journal.info("STOPPED")


async def fill(shop: cache.Cache[Any], keys: Sequence[str]) -> None:
    """Store `keys`, and delete one further key."""
    await shop.set_many(dict.fromkeys((*keys, DELETED), 1))
    await shop.delete(DELETED)


async def use(shop: cache.Cache[Any], counter: str, keys: Sequence[str]) -> None:
    """Increment a counter, read `keys`, and record the results."""
    try:
        journal.info("COUNTED %s %d", counter, await shop.incr(counter))
        if wrong := set(await shop.get_many([*keys, DELETED])) ^ set(keys):
            journal.info("WRONG %s", sorted(wrong))
    except cache.CacheError as error:
        journal.info("ERROR %r", error)


def violations(path: Path, alarms: Sequence[str] = ALARMS) -> list[str]:
    """Return the lines of a journal that show a lost or deleted key, a count given twice, or an alarm."""
    counts: set[str] = set()
    found = []
    for line in path.read_text().splitlines():
        message = line.split(" ", 2)[-1]
        if message.startswith(("WRONG", *alarms)) or message in counts:
            found.append(line)
        elif message.startswith("COUNTED"):
            counts.add(message)
    return found
