"""Limits the work that all clients together get in one iteration of the event loop.

Gossip, other members and the application share that loop. Work is counted in steps instead of seconds, so a
simulation replays exactly. A step is about one small request. A request that has begun is never interrupted.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import Final, Protocol

ROUND_STEPS: Final = 1024
"""Steps after which clients wait for the next iteration: some ten milliseconds."""

ROUND_CLIENTS: Final = 64
"""Waiting clients that share the steps of one round."""

COPIED_STEP_BYTES: Final = 16 * 1024
"""Bytes of a reply that count as one step."""

SLICE_BYTES: Final = 2048
"""Bytes that are cheap to parse, whatever they contain."""


class TurnTaker(Protocol):
    """The connection of a client, on either port."""

    def take_turn(self) -> None:
        """Continue the work that `Turns.admit` has deferred, unless the connection has ended."""
        ...


class Turns:
    """Lets clients work until a round's steps are spent, and then serves them round-robin."""

    def __init__(self) -> None:
        self._steps = ROUND_STEPS
        self._shares: dict[TurnTaker, int] = {}
        """Steps left to the clients of the latest round. Their tasks spend them an iteration later."""
        self._waiting: dict[TurnTaker, None] = {}
        self._is_round_due = False

    def admit(self, client: TurnTaker) -> bool:
        """Return whether a client may work now. If not, call `take_turn` in a later iteration."""
        if (self._steps > 0 and not self._is_round_due) or self._shares.get(client, 0) > 0:
            return True
        self._waiting[client] = None
        if not self._is_round_due:
            self._is_round_due = True
            asyncio.get_running_loop().call_soon(self._run_round)
        return False

    def charge(self, client: TurnTaker, steps: int) -> None:
        """Count a client's work."""
        self._steps -= steps
        if client in self._shares:
            self._shares[client] -= steps

    def _run_round(self) -> None:
        clients = list(islice(self._waiting, ROUND_CLIENTS))
        self._steps, self._shares = ROUND_STEPS, {}
        try:
            for client in clients:
                if self._steps <= 0:
                    break
                del self._waiting[client]
                self._shares[client] = ROUND_STEPS // len(clients)
                client.take_turn()
        finally:  # One client's error must not stop the others.
            self._is_round_due = bool(self._waiting)
            if self._is_round_due:
                asyncio.get_running_loop().call_soon(self._run_round)
