"""`Database`: runs operations on the tables of one application, and shows which workers are alive."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any

from cache.database.config import AppConfig
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import Submit
from cache.errors import ConfigError
from cache.runtime.clock import Clock

if TYPE_CHECKING:
    from cache.features.opening import Opening

# Any: the results of operations of all kinds.


class Database:
    """One process's connection to the tables. Its async methods are called on one event loop.

    Args:
        clock: that of this process.
        label: begins the names of this process's workers, such as "web-1:4211".
        seed: makes the ids of this process differ from those of any other.
    """

    pulse_interval: float | None = 0.25
    """Seconds between two calls of `pulses`. None if this process is the only one."""
    rest = 0.0
    """Seconds for each claimed run that a worker without a backlog waits before it looks again.

    Where all share one write lock, a worker that claims each submit by itself slows the submitters.
    """

    may_reconnect = False
    """Whether a worker that `pulses` leaves out may only have lost its connection."""

    def __init__(self, clock: Clock, label: str, seed: int) -> None:
        self.clock, self.label, self.seed = clock, label, seed

    async def apply(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        """Return the outcomes of `apply_all` in one transaction, once its changes are durable.

        A batch that changes nothing takes no lock. One call runs at a time, besides any number whose only
        operation `is_long`. A call that raised never takes effect after a later one.

        Raises:
            RejectedError: nothing was changed; `UnavailableError` after `timeout` seconds without the lock.
            IndeterminateError: the batch may have been applied.
            StorageError: the disk is full or damaged, and a repetition will not help soon.
        """
        raise NotImplementedError

    def apply_blocking(self, operation: Operation[Any], timeout: float) -> list[Any] | None:
        """Act like `apply` in the calling thread, which may be any. Return None to go through the loop."""
        return None

    async def submit_through(self, connection: object, submit: Submit) -> None:
        """Add a run within the transaction of the application's own connection."""
        self.submit_through_blocking(connection, submit)

    def submit_through_blocking(self, connection: object, submit: Submit) -> None:
        """Act like `submit_through` in the calling thread."""
        raise ConfigError(
            "connection= needs an app that stores its work in PostgreSQL; leave it out, and submit after"
            " the commit"
        )

    async def listen(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` on this loop soon after any process has changed a row in a batch that `wakes`.

        It is also called after changes may have been missed. Several changes may share a call.
        """
        raise NotImplementedError

    async def enter(self, worker: str) -> None:
        """Show from now on that this process is alive, under this name instead of any earlier one."""
        raise NotImplementedError

    async def pulses(self, workers: Collection[str]) -> dict[str, object]:
        """Change this process's pulse, and return those of `workers`, without the ones known to be dead.

        A pulse is any value that changes at least every second while its process calls this method.
        A process that has not called `enter` only reads them.

        Raises:
            CacheError: the others may not have seen this pulse.
        """
        raise NotImplementedError

    async def close(self) -> None:
        """Disconnect, which ends this process's presence. Idempotent."""
        raise NotImplementedError


class Location:
    """The place of one application's tables."""

    is_stand_in = False
    """Whether it replaces the real place during tests."""

    async def open(
        self, config: AppConfig, *, is_worker: bool, may_create: bool = True
    ) -> Database:
        """Connect. The caller closes the result.

        Raises:
            ConfigError: the location cannot be used, or is missing and must not be created.
            StorageError: it cannot be reached, or is damaged.
        """
        raise NotImplementedError

    def describe(self) -> str:
        """Return the words by which a person finds this place. They have no password."""
        raise NotImplementedError

    async def salvage(self) -> list[str]:
        """See `App.salvage`."""
        raise ConfigError(
            "salvage repairs only the files of one host, and this app stores its work elsewhere;"
            " nothing was checked"
        )

    def identity(self) -> str | None:
        """Return a text that tells this place from others; None if tests may use the place itself."""
        return self.describe()

    def as_target(self) -> Location:
        """Return this location for a move into it, while the work is still elsewhere."""
        return self

    def caches(self) -> Sequence[Opening]:
        """Return the caches whose members the database needs. `SyncApp` closes them after its app."""
        return ()
