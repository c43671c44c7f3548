"""`Backend`, all that a feature needs from the place where its operations run."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, Protocol, TypeVar

from cache.errors import CacheError, ConfigError
from cache.features.drivers import Tasks
from cache.store.addresses import At
from cache.store.counts import Tally
from cache.store.operation import Operation
from cache.store.policies import Rules
from cache.values.entries import UNKNOWN
from cache.values.keys import Key

R = TypeVar("R")
Wide = TypeVar("Wide", bound=Operation[Any])  # Any: of every result


class KeyReader(Protocol):
    """Reads values by key: a backend, or a near cache in front of one."""

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return a key's encoded value, None if it is absent, or `UNKNOWN` if that would take a wait."""
        ...

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        ...

    async def fetch(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key, from wherever it is. A key that stays `UNKNOWN` needs a `Get`."""
        ...


class Backend(KeyReader, Protocol):
    """Runs operations, and lets a caller follow changes. Its coroutines work under both drivers."""

    timeout: float
    """Seconds that a call may wait for others to get out of its way."""

    tally: Tally
    """Collects the counts of the handles."""

    random: Random
    """Draws ids and pauses."""

    @property
    def tasks(self) -> Tasks:
        """Owns the work that outlasts a call."""
        ...

    @property
    def subscriptions(self) -> dict[bytes, tuple[bytes, str]]:
        """The kind and the name of each open subscription of a plain topic, by its id."""
        ...

    @property
    def name(self) -> str:
        """The name of this process for others."""
        ...

    def locate(self, name: str, key: bytes) -> At:
        """Return the address of an encoded key of a map."""
        ...

    def parts(self, name: str) -> Sequence[At]:
        """Return addresses whose operations together reach all keys of a map."""
        ...

    def part_of(self, at: At) -> int:
        """Return a number that is equal for the keys that one operation can reach."""
        ...

    async def ready(self) -> None:
        """Do what precedes the first operation. Before it, `name` may raise."""
        ...

    async def run(self, operation: Operation[R]) -> R:
        """Run an operation once.

        Raises:
            RejectedError: it was not applied.
            IndeterminateError: it may have been applied.
            ClosedError: the backend was closed.
        """
        ...

    async def run_all(self, operations: Sequence[Operation[R]]) -> list[R | CacheError]:
        """Run operations in any order, and return the result or the error of each."""
        ...

    async def run_parts(self, operations: Sequence[Wide]) -> list[tuple[Wide, Any]]:
        """Run operations at addresses of `parts`, and return each with its result.

        A backend may split one into several with narrower addresses, which together reach the same keys.
        `run` takes such an address, too, and raises `NotOwnerError` once it has to be split again.
        """
        ...

    def send(self, operation: Operation[R]) -> None:
        """Run an operation that gives up a lease. Nobody learns of a failure, because the lease also ends."""
        ...

    def marks(self, *places: At) -> Mapping[At, int]:
        """Return the state of addresses, for a later `wait`. Take it before the operation that looks."""
        ...

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        """Wait until an operation has signalled one of the addresses since `marks`. It may return sooner."""
        ...

    def era(self, at: At) -> object:
        """Return a value that changes before the store, having lost a lock, grants it again. It never waits.

        A backend whose store is elsewhere returns None. The holder then learns of a loss when it renews.
        """
        ...

    def wall(self) -> float:
        """Return this process's wall clock."""
        ...

    def monotonic(self) -> float:
        """Return the clock of waits and timeouts."""
        ...

    def now(self) -> float:
        """Return the clock of leases."""
        ...

    def rules(self, name: str) -> Rules:
        """Return the policy of a map."""
        ...

    def check_size(self, size: int) -> None:
        """Raise `CodecError` if a value of this many bytes is too large for any store."""
        ...


class InTurn(ABC):
    """The batches of a backend that has nothing to gain from them, because it makes no round trips."""

    @abstractmethod
    async def run(self, operation: Operation[R]) -> R:
        """See `Backend.run`."""

    async def fetch(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `UNKNOWN` for each key, because `peek` has looked at the only store."""
        return [UNKNOWN] * len(keys)

    async def run_all(self, operations: Sequence[Operation[R]]) -> list[R | CacheError]:
        """Run operations one after the other, and return the result or the error of each."""
        outcomes: list[R | CacheError] = []
        for operation in operations:
            try:
                outcomes.append(await self.run(operation))
            except CacheError as error:
                outcomes.append(error)
        return outcomes

    async def run_parts(self, operations: Sequence[Wide]) -> list[tuple[Wide, Any]]:
        """Run operations one after the other, and return each with its result."""
        return [(operation, await self.run(operation)) for operation in operations]


def lacking(backend: str, feature: str) -> ConfigError:
    """Return the error with which a backend refuses a feature."""
    return ConfigError(f"{backend} has no {feature}; use local:// or cluster://")


async def run_each(backend: Backend, operations: Sequence[Operation[R]]) -> list[R]:
    """Run operations together and return their results, or raise the first error."""
    results: list[R] = []
    for outcome in await backend.run_all(operations) if operations else ():
        if isinstance(outcome, CacheError):
            raise outcome
        results.append(outcome)
    return results
