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

COPIED_STEP_BYTES: Final = 256
"""Bytes of a reply that count as one step. A round then moves as many bytes as one read of a member's stream,
which would otherwise fall behind."""

DEBT_STEPS_MAX: Final = 32 * ROUND_STEPS
"""Steps that later rounds give up after a large request."""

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
        self._waiting: dict[TurnTaker, bool] = {}
        """The waiting clients in order, and whether each is an arrival, which had no share to spend."""
        self._favours_arrivals = True
        self._is_round_due = False

    def admit(self, client: TurnTaker) -> bool:
        """Return whether a client may work now. If not, call `take_turn` in a later iteration."""
        if (self._steps > 0 and not self._is_round_due) or self._shares.get(client, 0) > 0:
            return True
        self._waiting.setdefault(client, client not in self._shares)
        if not self._is_round_due:
            self._is_round_due = True
            asyncio.get_running_loop().call_soon(self._run_round)
        return False

    def charge(self, client: TurnTaker, steps: int) -> None:
        """Count a client's work."""
        self._steps -= steps
        if client in self._shares:
            self._shares[client] -= steps

    def _choose(self) -> list[TurnTaker]:
        """Return the clients of a round: alternately the oldest ones and the latest arrivals.

        A small request would otherwise wait for one large request of every client in a crowd.
        """
        self._favours_arrivals = not self._favours_arrivals
        if self._favours_arrivals:
            arrivals = (client for client, is_new in reversed(self._waiting.items()) if is_new)
            if latest := list(islice(arrivals, ROUND_CLIENTS)):
                return latest
        return list(islice(self._waiting, ROUND_CLIENTS))

    def _run_round(self) -> None:
        self._steps = ROUND_STEPS + max(min(self._steps, 0), -DEBT_STEPS_MAX)
        self._shares = {}
        clients = self._choose() if self._steps > 0 else []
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
