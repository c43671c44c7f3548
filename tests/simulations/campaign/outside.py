"""The load of `load.py`, sent by external clients. Each client is permanently cut off from one member."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Final

from cache.cluster.transport.link import SILENCE_BEFORE_PING
from cache.testing.history import Outcome
from tests.simulations.campaign.load import MAP, Caller, Load, outcome_of

CLIENTS: Final = 3
TIMEOUT: Final = 5.0
"""The `operation_timeout` of the clients, whatever that of the members."""

LAST_KEYS: Final = tuple(f"last{number}" for number in range(24))
"""Keys that each client writes at the end: enough that its unreachable member owns some."""

UNREACHABLE: Final = 1e6
"""Latency in seconds between a client and its unreachable member."""


class Outside(Load):
    """External clients of a cluster, and their history."""

    async def run(self) -> None:
        """Let the clients work until `stop`."""
        rng = Random(f"outside/{self._seed}")
        self._clients = [
            await self._cluster.client(operation_timeout=TIMEOUT) for _ in range(CLIENTS)
        ]
        for client in self._clients:
            member = rng.choice(self._cluster.members)
            self._cluster.link(client.index, member.index, latency=UNREACHABLE)
            self._cluster.link(member.index, client.index, latency=UNREACHABLE)
        await super().run()

    def _choose(self, rng: Random) -> Caller | None:
        return rng.choice(self._clients)

    async def check(self) -> list[str]:
        """See `Load`; besides, every client can write what a member can write."""
        violations = await super().check()
        writable = [key for key in LAST_KEYS if await _can_write(self.targets()[0], key)]
        for client in self._clients:
            if refused := [key for key in writable if not await _can_write(client, key)]:
                violations.append(f"{client} cannot write {len(refused)} of {len(writable)} keys")
        return violations


class Impatient(Outside):
    """External clients of members whose `operation_timeout` is much shorter than theirs."""

    async def check(self) -> list[str]:
        """See `Outside`. The members first get time to replace the connections that a cut has broken.

        They read meanwhile, because a member checks a connection only while it has calls on it.
        """
        until, keys = self._cluster.now() + TIMEOUT, list(self.keys())
        while self._cluster.now() < until:
            reads = (outcome_of(member.map(MAP).get_many(keys)) for member in self.targets())
            await asyncio.gather(self._cluster.sleep(SILENCE_BEFORE_PING), *reads)
        return await super().check()


async def _can_write(caller: Caller, key: str) -> bool:
    outcome, _ = await outcome_of(caller.map(MAP).set(key, 1))
    return outcome is Outcome.OK
