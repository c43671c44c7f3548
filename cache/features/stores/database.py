"""`MapDatabase`: the steps of reads and writes on a map with a store. `operations.py` has the states."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, cast

from msgspec.structs import replace

from cache.errors import CacheError, CodecError, IndeterminateError, OverloadedError, StoreError
from cache.features.backend import Backend, run_each
from cache.features.entries.operations import Put
from cache.features.loads.results import Loaded, Result
from cache.features.stores.calls import StoreCalls, StoreLoop, is_unknown
from cache.features.stores.config import BEHIND, StoreConfig
from cache.features.stores.flusher import Flusher, batches
from cache.features.stores.operations import (
    QUEUED_TTL,
    Abort,
    FinishWrite,
    KeyEdit,
    PendingWrite,
    Postpone,
    ReadPending,
    Stage,
    Staged,
    StageInMemory,
)
from cache.store.addresses import At
from cache.store.operation import Operation, R
from cache.values.codec import decode_key
from cache.values.durations import Default, parse_ttl
from cache.values.entries import ABSENT

WAIT_STEP: Final = 0.02
"""Seconds between two looks at a key that waits for the database."""


class MapDatabase:
    """The store of one map, in one process."""

    def __init__(self, backend: Backend, name: str, config: StoreConfig, home: StoreLoop) -> None:
        self.config = config
        self.reads = config.read
        self._backend = backend
        self._name = name
        self._home = home
        self._calls = StoreCalls(name, config, backend.tasks)
        self.flusher = Flusher(backend, name, config, self._calls)
        self._lease = 2 * backend.timeout + config.timeout + 2
        """Seconds that a write can take: its waits, its retries, and a last call that hangs."""
        self._room = 0
        """Writes that this process may queue before it counts the queue again."""
        self._unflushed = 0

    # -- reads ---------------------------------------------------------------------------------

    async def load(self, at: At, *, awaits_deletes: bool = False) -> Result:
        """Return a key's row; see `Source.load`.

        Raises:
            StoreError: the store failed, or the row cannot be cached.
        """
        if awaits_deletes:
            await self.flush_delete(at)
        return (await self.load_many([at]))[at]

    async def load_many(self, places: Sequence[At]) -> dict[At, Result]:
        """Return the rows of keys. A queued write is newer than its row."""
        found = {}
        records = await run_each(self._backend, [ReadPending(at) for at in places])
        for at, pending in zip(places, records, strict=True):
            if pending is not None and pending.state == "queued":
                found[at] = Result(ABSENT, pending.value, QUEUED_TTL, pending.tags)
        return found | await self._query([at for at in places if at not in found])

    async def _query(self, places: list[At]) -> dict[At, Result]:
        if not places:
            return {}
        rows = await self._home.run(partial(self._calls.load, places), self._lease)
        try:
            return {at: self._encoded(rows.get(decode_key(at[1]))) for at in places}
        except (CodecError, AttributeError) as error:
            raise self._calls.error(error, "give a row that can be cached") from error

    def _encoded(self, row: object) -> Result:
        loaded = row if isinstance(row, Loaded) else Loaded(row)
        if loaded.value is None:
            return Result(ABSENT, None)
        encoded = self._calls.codec.encode(loaded.value)
        self._backend.check_size(len(encoded))
        ttl = None if isinstance(loaded.ttl, Default) else parse_ttl(loaded.ttl) or float("inf")
        return Result(ABSENT, encoded, ttl, loaded.checked_tags())

    async def flush_delete(self, at: At) -> None:
        """Wait until the database has a delete of the key that is queued.

        Raises:
            StoreError: it has not within the timeout.
        """
        backend, deadline = self._backend, self._backend.monotonic() + self._backend.timeout
        await self._home.check()
        while (marks := backend.marks(at)) and (pending := await backend.run(ReadPending(at))):
            if pending.state != "queued" or pending.value is not None:
                return
            if backend.monotonic() > deadline:
                raise StoreError(
                    f"the store of map {self._name!r} has yet to delete {decode_key(at[1])!r}"
                )
            self.flusher.hurry()
            await backend.wait(marks, WAIT_STEP)

    # -- writes --------------------------------------------------------------------------------

    async def edit_one(self, operation: Operation[R]) -> R:
        """Run an edit."""
        (outcome,) = await self.edit([operation])
        if isinstance(outcome, Exception):
            raise outcome
        return outcome  # type: ignore[no-any-return]

    async def edit(self, edits: Sequence[Operation[Any]]) -> list[Any]:  # Any: results or errors
        """Run edits of distinct keys, and return the result or the error of each."""
        await (self._home.settle() if self.config.write == BEHIND else self._home.check())
        outcomes: dict[At, Any] = {}
        intents: dict[At, PendingWrite] = {}
        deadline = self._backend.monotonic() + self._backend.timeout
        try:
            # Two batches that took their keys in different orders would wait for each other.
            for edit in sorted(edits, key=lambda one: one.at):
                try:
                    staged = await self._stage(cast(KeyEdit, edit), deadline)
                except CacheError as error:
                    outcomes[edit.at] = error
                    if edit.removes and not self.config.write:  # It works on a full disk, too.
                        outcomes[edit.at] = await self._backend.run(edit)
                    continue
                outcomes[edit.at] = staged.result
                if staged.pending is not None:
                    intents[edit.at] = staged.pending
        except BaseException:
            for at, intent in intents.items():
                self._backend.send(Abort(at, intent.version, intent.held_until))
            raise
        if intents:
            try:
                outcomes |= await self._home.run(partial(self._write_through, intents), self._lease)
            except BaseException:
                self.flusher.hurry()
                raise
        return [outcomes[edit.at] for edit in edits]

    async def finish(self) -> None:
        """Wait for this process's calls of the database, and flush the queue while the database takes it."""
        await self._calls.wait()
        while self.config.write and await self.flusher.flush(retries_early=True):
            pass
        await self._calls.wait()

    async def _stage(self, edit: KeyEdit, deadline: float) -> Staged[Any]:
        """Decide an edit. Wait for earlier writes of its key, and load the row if the edit needs it."""
        backend, config, at = self._backend, self.config, edit.at
        kind = Stage if config.write else StageInMemory
        first = kind(at, edit, config.read, config.write, self._lease, config.delay)
        while True:
            marks, stage = (
                backend.marks(at),
                first if await self._has_room() else replace(first, has_room=False),
            )
            staged = await backend.run(stage)
            if staged.step == "load" and (claim := staged.pending) is not None:
                try:
                    made = (await self._query([at]))[at]
                    row = None if made.raw is None else Put(at, made.raw, made.ttl, made.tags)
                    staged = await backend.run(replace(stage, claim=claim.version, row=row))
                except BaseException:
                    backend.send(Abort(at, claim.version, claim.held_until))
                    raise
            if staged.step in ("done", "store"):
                self._count_write()
                return staged
            if staged.pending is not None:  # The claim has ended during the load.
                backend.send(Abort(at, staged.pending.version, staged.pending.held_until))
            if backend.monotonic() > deadline:
                what = (
                    "earlier writes of the key"
                    if stage.has_room
                    else f"its queue of {config.queue_max} keys"
                )
                raise OverloadedError(f"the store of map {self._name!r} has yet to take {what}")
            await self._home.check()
            if not stage.has_room:
                self.flusher.hurry()
            await backend.wait(marks, WAIT_STEP)

    async def _has_room(self) -> bool:
        if self.config.write == BEHIND and self._room <= 0:
            counts = [count for _, (count, _) in await self.flusher.counts()]
            # Up to 32 processes can then use their shares together.
            self._room = -((sum(counts) - self.config.queue_max) // 32)
        return self.config.write != BEHIND or self._room > 0

    def _count_write(self) -> None:
        self._room, self._unflushed = self._room - 1, self._unflushed + 1
        if self.config.write == BEHIND and self._unflushed >= self.config.batch_max:
            self._unflushed = 0
            self.flusher.hurry()

    async def _write_through(self, intents: Mapping[At, PendingWrite]) -> dict[At, CacheError]:
        """Call the database and end the intents. Return the errors of those that failed."""
        backend, failed = self._backend, dict[At, CacheError]()
        deadline, left = backend.monotonic() + backend.timeout, list(batches(self.config, intents))
        while left:
            batch = left.pop()
            error, is_doubtful = await self._write(batch, deadline)
            if error is not None and not is_doubtful and len(batch) > 1:
                left += [{at: intent} for at, intent in batch.items()]
                continue
            ends: list[Operation[Any]] = [
                FinishWrite(at, one.version)
                if error is None
                else Postpone(at, one.version, 0.0)
                if is_doubtful
                else Abort(at, one.version, one.held_until)
                for at, one in batch.items()
            ]
            try:
                outcomes = await backend.run_all(ends)
            except CacheError as failure:
                outcomes = [failure] * len(ends)
            for at, outcome in zip(batch, outcomes, strict=True):
                if error is not None and not is_doubtful and outcome is True:
                    failed[at] = self._calls.error(error, f"write {decode_key(at[1])!r}")
                elif error is not None or outcome is not None:  # A flusher finishes what is left.
                    failed[at] = IndeterminateError(
                        f"the store of map {self._name!r} may or may not have {decode_key(at[1])!r}, and"
                        f" the write is tried again: {error or outcome!r:.200}"
                    )
        return failed

    async def _write(
        self, batch: Mapping[At, PendingWrite], deadline: float
    ) -> tuple[Exception | None, bool]:
        """Repeat a call while its outcome is unknown. Return its last error, and whether any was unknown."""
        failure: Exception = TimeoutError("earlier keys of the batch took all the time")
        is_doubtful = False
        while self._backend.monotonic() < deadline:
            try:
                await self._calls.write(batch)
            except Exception as error:  # noqa: BLE001  # The store may raise anything.
                failure, is_doubtful = error, is_doubtful or is_unknown(error)
                if not is_doubtful:
                    break
                await asyncio.sleep(0.05)
            else:
                return None, False
        return failure, is_doubtful
