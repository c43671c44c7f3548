"""`Peers`: tells the dead workers from the silent ones, by their pulses. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from cache.database.jobs.rows import Offer

QUIET: Final = 3.0
"""Seconds of silence after which the other workers no longer leave runs to a worker."""

SUPERVISOR_WAIT: Final = 2.0
"""Seconds for which a dead worker is left to its supervisor, which knows whether it was a crash."""

RECONNECT_WAIT: Final = 30.0
"""Seconds for which a worker keeps its runs without a connection, as while a proxy restarts."""

GAP_MAX: Final = 1.0
"""The most that one observation adds to a silence. This worker may have been the one that paused."""


def patience_with(offer: Offer, *, has_ended: bool) -> float:
    """Return the seconds after which a worker without a pulse counts as dead."""
    return SUPERVISOR_WAIT * offer.is_supervised if has_ended else RECONNECT_WAIT


class Peers:
    """One worker's view of the others."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[object, float]] = {}
        """The latest pulse of each, and the seconds for which it has stayed the same."""
        self._observed_at = 0.0

    def observe(
        self,
        workers: Collection[str],
        pulses: Mapping[str, object],
        now: float,
        patience: Mapping[str, float],
    ) -> list[str]:
        """Take the pulses of `workers`; return those that are known to be dead."""
        gap, self._observed_at = min(now - self._observed_at, GAP_MAX), now
        before, self._seen = self._seen, {}
        for name in workers:
            if name in pulses or patience.get(name):
                is_same = name in before and before[name][0] == pulses.get(name)
                self._seen[name] = pulses.get(name), before[name][1] + gap if is_same else 0.0
        missing = (name for name in workers if name not in pulses)
        return [
            one for one in missing if one not in self._seen or self._seen[one][1] > patience[one]
        ]

    def silent(self, seconds: float = QUIET) -> frozenset[str]:
        """Return the workers whose pulse has stayed the same for longer than this."""
        return frozenset(name for name, (_, silence) in self._seen.items() if silence > seconds)
