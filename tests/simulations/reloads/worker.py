"""One worker process, and the journal in which all workers record what they see."""

from __future__ import annotations

import asyncio
import logging
import random
import signal
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, Final

import cache

KEYS: Final = tuple(f"key:{number}" for number in range(2000))
COUNTERS: Final = tuple(f"counter:{number}" for number in range(8))
DELETED: Final = "deleted"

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
            await shop.set_many(dict.fromkeys((*KEYS, DELETED), 1))
            await shop.delete(DELETED)
        is_up.set()
        journal.info("UP")
        while not stop.is_set():
            try:
                await _round(shop)
            except cache.CacheError as error:
                journal.info("ERROR %r", error)
            await asyncio.sleep(ROUND_INTERVAL)
        journal.info("STOPPING")
    journal.info("STOPPED")


async def _round(shop: cache.Cache[Any]) -> None:
    counter, keys = random.choice(COUNTERS), random.sample(KEYS, 10)
    journal.info("COUNTED %s %d", counter, await shop.incr(counter))
    if wrong := set(await shop.get_many([*keys, DELETED])) ^ set(keys):
        journal.info("WRONG %s", sorted(wrong))


def violations(path: Path) -> list[str]:
    """Return the lines of a journal that show a lost key, a deleted key, or a count given twice."""
    counts: set[str] = set()
    found = []
    for line in path.read_text().splitlines():
        message = line.split(" ", 2)[-1]
        if message.startswith("WRONG") or message in counts:
            found.append(line)
        elif message.startswith("COUNTED"):
            counts.add(message)
    return found
