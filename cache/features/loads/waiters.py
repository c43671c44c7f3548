"""`LoadWaiter`: a caller that was not granted a load, because the key has a value or another loads it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from cache.errors import CacheError, CodecError, LoaderError, StoreError
from cache.features.backend import Backend
from cache.features.loads.flights import CHECK_INTERVAL, FLIGHTS, Flight, ThreadGate
from cache.features.loads.operations import BeginLoad, LoadFound, LoadOutcome, Running
from cache.features.loads.results import Result
from cache.features.requests import Requests
from cache.store.addresses import At
from cache.values.codec import FINGERPRINT_BYTES, FINGERPRINTED
from cache.values.entries import ABSENT
from cache.values.remote_errors import unpack_error
from cache.values.sharing import private_error
from cache.values.unusable import Unusable

WATCH_SECONDS: Final = 1.0
"""Seconds after which a watcher is replaced, because its loop may stand still, or be that of a parent."""

_watches: Final[dict[tuple[Backend, int], ThreadGate]] = {}
"""For each load of another process that a caller here watches: opens when that caller has news."""


@dataclass(eq=False, kw_only=True)
class LoadWaiter:
    """Waits for the loads of others, and judges whether their outcomes are of use to this caller."""

    backend: Backend
    requests: Requests
    read: Callable[[bytes], object]
    """Decodes a value, or raises `CodecError`."""
    unusable: Unusable
    fingerprint: bytes
    blocks: bool
    wants_row: bool
    is_refresh: bool
    pause: float
    """Seconds until it asks again for the load of another process, unless a signal wakes it."""
    unreadable: bytes | None
    """The value that counts as absent."""

    def __post_init__(self) -> None:
        self._needs_later_load = self.is_refresh
        self._awaited = self._replaced = 0
        self._marks: Mapping[At, int] = {}
        self._watch: tuple[int, ThreadGate] | None = None
        """The attempt that it watches for this process, and the gate of those who wait behind it."""

    def before(self, begin: BeginLoad) -> BeginLoad:
        """Return the next request for the lease, with what this caller has learned."""
        self._marks = self.backend.marks(
            begin.at
        )  # It raises if `close` has ended the awaited load.
        asked = begin.at, begin.attempt, begin.tags, begin.min_ttl
        return type(begin)(*asked, self.unreadable, self._awaited, self._replaced)

    async def take(self, turn: LoadFound | Running | LoadOutcome, own: Flight) -> Result | None:
        """Return the result that the backend's response leads to, or None to ask again."""
        match turn:
            case Running(attempt, False, _):
                await self._wait_elsewhere(attempt, own)
            case Running(attempt, _, lease_left):
                self.stop_watching()
                return await self._join(attempt, lease_left)
            case LoadFound(value) | LoadOutcome(bytes(value), None):
                return self._decoded(value)
            case LoadOutcome(_, error):
                self._awaited, error = 0, error or b""
                fingerprint = error[:FINGERPRINT_BYTES] if error.startswith(FINGERPRINTED) else b""
                self._raise(
                    unpack_error(error[len(fingerprint) :], LoaderError, "the factory"), fingerprint
                )
        return None

    def _decoded(self, raw: bytes, fault: CacheError | None = None) -> Result | None:
        try:
            return Result(self.read(raw), raw, fault=fault)
        except CodecError as error:
            self.unusable.count_unreadable(error)
            self.unreadable, self._awaited = raw, 0
            return None

    def _raise(self, error: Exception, fingerprint: bytes) -> None:
        """Raise the error of another caller's load, if this caller would have read its value.

        A cached function takes none from other code, and a plain read none from a factory.
        """
        if self.fingerprint in (b"", fingerprint) and (
            not self.wants_row or isinstance(error, StoreError)
        ):
            raise error

    async def _join(self, attempt: int, lease_left: float) -> Result | None:
        """Wait for a load of this process."""
        flight = FLIGHTS.get(attempt)
        if flight is None or flight.is_stranded or (self.blocks and flight.runs_here):
            self._replaced = attempt  # It was interrupted, or its loop does not run meanwhile.
            if flight is not None:
                flight.drop_if_dead()
            return None
        flight.has_guests = True
        is_late = flight.has_landed
        if is_late:  # Its caller may have seen no guest, and taken the error for itself.
            return None
        await flight.join(lease_left, blocks=self.blocks)
        if not flight.has_landed:
            return None
        is_too_old, self._needs_later_load = self._needs_later_load, False
        if is_too_old or not flight.is_shared or (outcome := flight.outcome) is None:
            return None
        if isinstance(outcome, Exception):
            self._raise(private_error(outcome), flight.fingerprint)
        elif outcome.raw is not None:
            return self._decoded(outcome.raw, outcome.fault)
        elif self.wants_row or (
            outcome.value is not ABSENT and flight.fingerprint == self.fingerprint
        ):
            return Result(outcome.value, None, fault=outcome.fault)
        return None

    async def _wait_elsewhere(self, attempt: int, own: Flight) -> None:
        """Wait for a load of another process. One caller here asks the backend, and wakes the others."""
        # Inside a load of this key, which the other process has taken over, each would take over for ever.
        for outer in map(FLIGHTS.get, own.waits.outer):
            if outer is not None and (outer.backend, outer.at) == (own.backend, own.at):
                raise own.waits.cycle()
        self._awaited = 0 if self.is_refresh else attempt
        if self._watch is not None and self._watch[0] == attempt and not self._watch[1].is_open:
            await self.requests.wait(self.backend.wait(self._marks, self.pause))
            self.pause = min(1.5 * self.pause, CHECK_INTERVAL)
            return
        self.stop_watching()
        mine = ThreadGate()
        if (gate := _watches.setdefault((self.backend, attempt), mine)) is mine:
            self._watch = attempt, mine  # It asks again at once, this time with marks.
        else:
            await gate.wait(WATCH_SECONDS, blocks=self.blocks)
            self._end_watch(attempt, gate)

    def stop_watching(self) -> None:
        """Have the callers that wait behind this one ask for themselves."""
        watch, self._watch = self._watch, None
        if watch is not None:
            self._end_watch(*watch)

    def _end_watch(self, attempt: int, gate: ThreadGate) -> None:
        # A race may remove a newer watch. That costs one more watcher, which still opens its gate.
        if _watches.get((self.backend, attempt)) is gate:
            _watches.pop((self.backend, attempt), None)
        if not gate.is_open:
            gate.open()
