"""`Step`: the writes of a step that has no outcome yet."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from cache.database.jobs.holding import Perform, RecordStep
from cache.database.jobs.requests import Once, Submit
from cache.database.jobs.rows import ATTEMPTS_KEPT, Attempt, StepRecord, Why
from cache.database.jobs.turns import EndTurn
from cache.database.jobs.values import Failure
from cache.durable.worker.execution import Execution
from cache.errors import OverloadedError, TooLargeError

OVERLOAD_PAUSE: Final = 1.0


class Step:
    """An open step of an execution."""

    __slots__ = ("_is_cleanup", "clears", "execution", "place", "received", "record", "started")

    def __init__(self, execution: Execution, place: str, record: StepRecord) -> None:
        self.execution, self.place, self.record = execution, place, record
        self.started = execution.client.clock.wall()
        self.received: list[int] = []
        """The numbers of the mail that its outcome uses up."""
        self.clears = False
        """Whether its outcome uses up all the endings below its place."""
        self._is_cleanup = execution.is_cleanup

    @property
    def fence(self) -> tuple[int, int, bool]:
        """The first fields of a `Stepping` operation."""
        return self.execution.run.seq, self.execution.run.token, self._is_cleanup

    def save(self) -> None:
        """Let the next write store the record as it is."""
        self.execution.save(self.place, self.record)

    async def commit(self) -> None:
        """Store the record as it is."""
        await self._store(replace(self.record))

    def deadline(self, duration: float) -> float:
        """Return the wall time `duration` seconds after the step was first reached, and record it."""
        if self.record.until is None:
            self.record.until = self.started + duration
            self.save()
        return self.record.until

    def attempts(self, failure: Failure | None) -> tuple[Attempt, ...]:
        """Return the timeline with the current attempt."""
        client, error = self.execution.client, None if failure is None else str(failure)[:200]
        attempt = Attempt(self.started, client.clock.wall(), client.name, error)
        return (*self.record.attempts[1 - ATTEMPTS_KEPT :], attempt)

    def check_fits(self, size_bytes: int) -> None:
        """Raise `TooLargeError` if a result of this size would exceed `run_bytes_max`."""
        execution, limit = self.execution, self.execution.config.run_bytes_max
        if execution.steps.size_bytes + size_bytes > limit:
            raise TooLargeError(
                f"the steps of run {execution.run.id} would exceed run_bytes_max={limit:,}; store the data"
                " elsewhere, or begin again with `return await restart(…)`"
            )

    def receive(self, name: str) -> bytes:
        """Take mail that has arrived. `end` must follow without a wait."""
        mail = self.execution.mail.take(name)
        self.received.append(mail.number)
        return mail.value

    async def refuse(self, name: str, reason: Failure) -> None:
        """Drop mail that has arrived, and record that as a failed attempt. The step stays open."""
        self.receive(name)
        self.record = replace(
            self.record, attempts=self.attempts(reason), failures=self.record.failures + 1
        )
        self.started = self.execution.client.clock.wall()
        await self.commit()

    async def end(self, outcome: bytes | Failure) -> None:
        """Record the outcome."""
        if isinstance(outcome, bytes):
            try:
                self.check_fits(len(outcome))
            except TooLargeError as error:
                outcome = Failure.of(error)
        result, failure = (outcome, None) if isinstance(outcome, bytes) else (None, outcome)
        self.record = replace(
            self.record, result=result, failure=failure, attempts=self.attempts(failure)
        )
        await self._store(self.record)

    async def _store(self, record: StepRecord) -> None:
        execution = self.execution
        execution.check()
        execution.steps.put(self.place, self.record)
        operation = RecordStep(*self.fence, self.place, record, self.received, self.clears)
        await execution.wait_for(execution.send(operation))

    async def perform(self, change: Submit | Once | EndTurn) -> None:
        """Make a change and record its outcome, both or neither."""
        execution, record = self.execution, replace(self.record, attempts=self.attempts(None))
        execution.check()
        while True:
            sent = execution.send(Perform(*self.fence, self.place, record, change))
            sent.add_done_callback(self._on_performed)  # A timeout may end the wait.
            with suppress(OverloadedError):  # That is no outcome to record.
                self.record = await execution.wait_for(sent)
                return
            await execution.pause(Why.RETRY, execution.client.clock.wall() + OVERLOAD_PAUSE)

    def _on_performed(self, sent: asyncio.Future[StepRecord]) -> None:
        if sent.exception() is None:
            self.execution.steps.put(self.place, sent.result())
