"""`Writer`: the leader's queue of batches for one database, during one term.

It tries all waiting batches in one transaction, proposes the changed rows, and waits for their commit before
it tries further ones. So each batch sees only committed rows, and those of its own transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import islice
from typing import Any, Final, TypeVar

from cache.cluster.net.environment import Environment
from cache.cluster.raft.files import DISK_ERRORS, File, in_memory
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.messages import ChangedRows, EntryKind, encode
from cache.cluster.raft.sessions import Effect
from cache.consistent.machine import ConsistentMachine
from cache.consistent.state import commands
from cache.database.jobs.operation import Operation
from cache.database.jobs.schema import FORMAT
from cache.database.raft.messages import PIECE_BYTES
from cache.database.raft.trial import CallerBatch, empty_image, read_apart, try_batches
from cache.database.sqlite import check_format
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    NoQuorumError,
    NotLeaderError,
    OperationTimeoutError,
    StorageError,
    StorageMismatchError,
)
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope
from cache.runtime.threads import in_thread

# Any: the results of operations of all kinds.

T = TypeVar("T")

logger = GuardedLogger(__name__)

OPERATIONS_MAX: Final = 256
"""A transaction takes no further batch once it has this many operations, because it blocks the loop."""

WHOLE_TERM: Final = 86_400.0
"""The timeout of proposals. An abandoned one could commit after a later read, so only the term ends it."""

Convert = Callable[[Iterable[dict[bytes, bytes]], int, float, str], Iterator[Operation[Any]]]
"""Turns the records, the highest token, the time and the name of older jobs into operations."""

Outcomes = asyncio.Future[list[Any] | CacheError]


class Writer:
    """Applies the batches for the database `name`, while the local replica of `group` leads this term."""

    def __init__(
        self,
        group: HostedGroup,
        name: str,
        environment: Environment,
        scope: Scope,
        convert: Convert,
    ) -> None:
        self._convert = convert
        assert group.replica is not None, "it leads"
        self._group, self._name, self._environment, self._scope = group, name, environment, scope
        self._replica, self._files, self._term = group.replica, group.files, group.replica.term
        self.news = self._term << 32
        """Changes with each transaction that may end a wait. A call that follows the change sees its rows."""
        self._queue: dict[Outcomes, CallerBatch] = {}
        self._is_running = self._is_prepared = False

    @property
    def leads(self) -> bool:
        """Whether the term lasts."""
        replica = self._replica
        return (replica.halted, replica.term, replica.leader) == (None, self._term, self._group.me)

    async def apply(self, batch: CallerBatch, timeout: float) -> list[Any]:
        """Return the outcomes of a batch once its changes are committed.

        Raises:
            RejectedError, ClosedError: nothing was changed.
            IndeterminateError: the batch may be applied.
        """
        if self._scope.is_closed:
            raise ClosedError("this member is closing")
        outcomes: Outcomes = asyncio.get_running_loop().create_future()
        self._queue[outcomes] = batch
        if not self._is_running:
            self._is_running = True
            self._scope.spawn(self._run(), name=f"jobs.{self._name}")
        try:
            await asyncio.wait((outcomes,), timeout=timeout)
        finally:
            has_begun = self._queue.pop(outcomes, None) is None
        if not outcomes.done():
            error = OperationTimeoutError if has_begun else NoQuorumError
            raise error(f"group {self._group.name}: no majority responded within {timeout:g} s")
        if isinstance(result := outcomes.result(), CacheError):
            raise result
        return result

    async def read(self, batch: CallerBatch, timeout: float) -> list[Any]:
        """Return the outcomes of long queries, without holding up the loop or other batches."""
        if not self._is_prepared:
            await self.apply(CallerBatch(()), timeout)
        with self._halting():
            file = self._files.get(self._name)
        if file is None or file.path is None or not self._is_prepared:
            return await self.apply(batch, timeout)
        await self.confirm(timeout)
        with self._halting():
            return await in_thread(read_apart, file, batch, self._now(), pool="jobs")

    async def confirm(self, timeout: float, *, lease: bool = False) -> None:
        """Return once a majority has confirmed that this term lasted until this call."""
        try:
            await self._replica.read(timeout=timeout, lease=lease)
        except IndeterminateError as error:
            raise ClosedError(str(error)) from error
        self._require_term()

    def _require_term(self) -> None:
        if not self.leads:
            raise NotLeaderError(f"group {self._group.name}: its leader has changed")

    def _now(self) -> float:
        return self._environment.clock.wall()

    @contextmanager
    def _halting(self) -> Iterator[None]:
        """Halt the replica if its disk fails, so that the caller turns to the next leader."""
        try:
            with self._files.translating(DISK_ERRORS):
                yield
        except StorageError as error:
            if self._replica.halted is None:
                self._replica.halt(error)
            raise ClosedError(str(error)) from error

    # -- transactions ----------------------------------------------------------------------------

    async def _run(self) -> None:
        taken: dict[Outcomes, CallerBatch] = {}
        results: Sequence[Any]
        try:
            while self._queue:
                try:
                    if not self._is_prepared:
                        await self._prepare()
                    taken = self._take()
                    results = await self._commit(list(taken.values()))
                except StorageError as error:  # It is in the data, so every leader would meet it.
                    taken = taken or self._take()
                    results = [[error] * len(batch.operations) for batch in taken.values()]
                except CacheError as error:
                    reason = error if taken else NotLeaderError(str(error))
                    taken = taken or self._take()
                    results = [reason] * len(taken)
                for outcomes, result in zip(taken, results, strict=True):
                    outcomes.set_result(result)
                taken = {}
        finally:
            self._is_running = False
            for outcomes in taken:
                outcomes.set_result(IndeterminateError("this member has stopped"))
            while self._queue:
                for outcomes in self._take():
                    outcomes.set_result(ClosedError("this member has stopped"))

    def _take(self) -> dict[Outcomes, CallerBatch]:
        taken, count = {}, 0
        while self._queue and count < OPERATIONS_MAX:
            outcomes = next(iter(self._queue))
            batch = taken[outcomes] = self._queue.pop(outcomes)
            count += len(batch.operations)
        return taken

    async def _commit(self, batches: Sequence[CallerBatch]) -> list[list[Any]]:
        self._require_term()
        with self._halting():
            if (file := self._files.get(self._name)) is not None:
                outcomes, changes = try_batches(file.connection, batches, self._now())
            else:
                with closing(in_memory(empty_image())) as connection:
                    outcomes, changes = try_batches(connection, batches, self._now())
        if not changes:
            await self.confirm(WHOLE_TERM)
            return outcomes
        self.news += any(one.wakes for batch in batches for one in batch.operations)
        if file is None:
            base = await self._propose(
                ChangedRows(self._name, 0, 0, True, empty_image()), is_final=False
            )
        else:
            base = file.version
        for part, start in enumerate(range(0, len(changes), PIECE_BYTES)):
            is_last = start + PIECE_BYTES >= len(changes)
            rows = ChangedRows(
                self._name, base, part, is_last, changes[start : start + PIECE_BYTES]
            )
            base = await self._propose(rows, is_final=is_last)
        return outcomes

    async def _propose(self, rows: ChangedRows, *, is_final: bool) -> int:
        """Commit an entry, and return its index. Only a final one makes the batches take effect."""
        self._require_term()
        try:
            applied = await self._replica.propose(
                encode(rows), timeout=WHOLE_TERM, kind=EntryKind.ROWS
            )
        except IndeterminateError as error:
            if is_final:
                raise
            raise NotLeaderError(str(error)) from error
        if applied.effect is not Effect.APPLIED:
            raise NotLeaderError(f"group {self._group.name}: another leader has changed the rows")
        return int(applied.response)

    # -- the start of a term ---------------------------------------------------------------------

    async def _prepare(self) -> None:
        """Wait for the entries of earlier terms, and take over the jobs of an older release."""
        await self.confirm(WHOLE_TERM)
        with self._halting():
            found = _format_of(self._files.get(self._name))
        check_format(found, f"group {self._group.name}")
        machine, name = self._group.machine, self._name.encode()
        if isinstance(machine, ConsistentMachine) and (old := machine.old_jobs.state.get(name)):
            token = max((token for token, _ in old.grants.values()), default=0)
            operations = self._convert(old.records.values(), token, self._now(), self._name)
            while step := await self._apart(lambda: list(islice(operations, 1))):
                for outcome in (await self._commit([CallerBatch(step)]))[0]:
                    if isinstance(outcome, CacheError):
                        raise StorageMismatchError(f"the old jobs of {self._name!r}: {outcome}")
            drop = commands.Destroy(name, commands.StructureKind.SHARDS)
            await self._replica.propose(commands.encode(drop), timeout=WHOLE_TERM)
            logger.info("durable.upgraded app=%s", self._name)
        self._is_prepared = True

    async def _apart(self, function: Callable[[], T]) -> T:
        """Run `function` in a thread, unless the node is simulated."""
        if self._environment.has_folders:
            return await in_thread(function, pool="jobs")
        return function()


def _format_of(file: File | None) -> int:
    statement = "SELECT value FROM jobs_numbers WHERE name = 'format'"
    return FORMAT if file is None else int(file.connection.execute(statement).get)
