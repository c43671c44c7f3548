"""The handles of stored runs: one run, or all that meet some conditions."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from typing import Any, Generic, TypeVar

from msgspec.structs import replace

from cache.database.client import DatabaseClient
from cache.database.config import Duration, check_count, check_name, instant, seconds
from cache.database.jobs.output import ReadOutput
from cache.database.jobs.queries import PAGE_MAX, FindRuns, ReadCall, RunsPage
from cache.database.jobs.requests import CancelRun, Once, PurgeRun, RetryRun, SendSignal, receipt_of
from cache.database.jobs.rows import RunState, StepKind
from cache.database.jobs.statuses import RunStatus, status_with_call, statuses_of
from cache.database.jobs.tables import unknown_run
from cache.database.jobs.values import PLAIN, ArgumentCodec, digest_of
from cache.durable.frames import awaited, check_may_await_run
from cache.durable.session import Session
from cache.durable.worker.branch import current_branch, decode_result
from cache.durable.worker.children import await_result
from cache.durable.worker.step import Step
from cache.errors import ConfigError, UnknownRunError, UsageError, require
from cache.values.codec import decode_value, without_shape

R = TypeVar("R")


Change = SendSignal | CancelRun | RetryRun | PurgeRun


class Run(Generic[R]):
    """A handle of a recorded call. Any process of the application can get one with `app.run(id)`.

    Each method raises `UnknownRunError` if the run has been removed, see `AppConfig.keep_finished`. Inside
    another run, `status` and `stream` raise `UsageError`, and each other method is a step.
    """

    def __init__(self, session: Session, run_id: str, codec: ArgumentCodec = PLAIN) -> None:
        self.id = run_id
        """The run's key, or else a random id. It begins with "queue::" if the task has a queue."""
        self._session, self._codec = session, codec

    def __repr__(self) -> str:
        return f"<Run {self.id}>"

    async def result(self, timeout: Duration | None = None) -> R:
        """Wait for the end of the run, and return its result.

        Raises:
            TaskFailedError: its last attempt failed. `__cause__` is that attempt's exception.
            RunCancelledError: it was cancelled.
            TimeoutError: it has not ended within `timeout`. It goes on.
        """
        if timeout is None:
            return await self._result()
        limit = seconds("timeout", timeout)
        if current_branch("result") is not None:
            raise UsageError(
                "result(timeout=…) would differ in each replay of a workflow; give the task a timeout"
            )
        if limit == 0 and (await self.status()).state.has_ended:
            return await self._result()  # `wait_for` would not even begin.
        try:
            return await asyncio.wait_for(self._result(), limit)
        except TimeoutError as error:
            if error.args:  # The library's own timeouts have a text.
                raise
            text = f"run {self.id} has not ended within timeout={limit:g} s; it goes on"
            raise TimeoutError(text) from None

    async def _result(self) -> R:
        check_may_await_run()
        decode = functools.partial(decode_result, self._codec.decode, f"run {self.id}")
        result: R
        if (branch := current_branch("result")) is not None:
            work = functools.partial(await_result, self.id)
            result = await branch.step(StepKind.CALL, "result", digest_of(self.id), work, decode)
        elif (ending := await self._session.running().ending(self.id)).result is not None:
            result = decode(ending.result)
        else:
            raise ending.error()
        return result

    async def status(self) -> RunStatus:
        """Return the current state of the run, with its `progress`, attempts, arguments and result."""
        if (branch := current_branch("status")) is not None:
            raise UsageError(
                f"the status of a run differs in each replay of {branch.call_id}; await its result instead"
            )
        if (found := await self._session.running().call(ReadCall(self.id))) is None:
            raise unknown_run(self.id)
        return status_with_call(*found)

    async def stream(self, after: int = 0) -> AsyncIterator[Any]:  # Any: plain data
        """Yield each value that the run and its steps `emit`, once and in order, until the run has ended.

        Args:
            after: the number of values to skip, for a reader that continues.

        Raises:
            TaskFailedError, RunCancelledError: after the last value, as `result` does.
        """
        check_count("after", after, 0)
        if current_branch("stream") is not None:
            raise UsageError(
                "a stream differs in each replay of a workflow; await the run's result instead"
            )
        check_may_await_run()
        client, seq = self._session.running(), None
        while True:
            count = client.bell.count
            output = await client.read_patiently(ReadOutput(self.id, seq, after))
            seq, after = output.seq, after + len(output.values)
            for value in output.values:
                yield decode_value(value)
            if output.ending is not None:
                if output.ending.result is None:
                    raise output.ending.error()
                return
            if not output.values:
                await client.bell.wait(count, client.poll_interval)

    @awaited
    async def send(self, name: str, value: object = None) -> bool:
        """Store a signal for `signal(name)`; return False if the run is done or cancelled.

        The run receives each signal once, in the order of sending, even if it waits for it later.
        `value` is plain data, an instance of a dataclass, model or enum, or a list of one such class.
        """
        check_name("name", name)
        config = self._session.config
        encoded = ArgumentCodec.of_value(value).encode(
            value, f"signal {name}", config.payload_bytes_max
        )
        return await self._change(
            f"send {name}", SendSignal(self.id, name, encoded, config.run_bytes_max)
        )

    @awaited
    async def cancel(self) -> bool:
        """Cancel the run; return False if it had ended before.

        A body that has started gets `CancelledError`, and may make steps to clean up. The thread of a
        blocking task cannot be stopped, and its result is discarded.
        """
        return await self._change("cancel", CancelRun(self.id))

    @awaited
    async def retry(self, *, accept_changes: bool = False) -> bool:
        """Continue a failed or changed run, which keeps its successful steps; return False for other runs.

        It also returns False for the failed run of a step. Retry that step's workflow instead.

        Args:
            accept_changes: lets the recorded steps stand even if the code now gives them other arguments.
        """
        return await self._change("retry", RetryRun(self.id, accept_changes))

    async def purge(self) -> bool:
        """Remove a finished run now, which also frees its key; return False if it is unfinished."""
        return await self._change("purge", PurgeRun(self.id))

    async def _change(self, name: str, change: Change) -> bool:
        if (branch := current_branch(name)) is None:
            return await self._session.running().call_once(change)

        async def work(step: Step) -> None:
            await step.perform(Once(receipt_of(self.id, branch.operation()), 0.0, change))

        digest = functools.partial(digest_of, self.id)
        sent = change.value if isinstance(change, SendSignal) else b""
        sent = branch.as_recorded(sent, without_shape, digest)
        return bool(await branch.step(StepKind.CALL, name, digest(sent), work, decode_value))


class Runs:
    """The runs that meet some conditions, the newest first. `App.runs` creates it.

    `async for` yields the `RunStatus` of each, in pages. The app need not be running.
    """

    def __init__(
        self,
        session: Session,
        *,
        task: str | None = None,
        state: str | None = None,
        key: str | None = None,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
        is_all: bool = False,
    ) -> None:
        states = [one.value for one in RunState]
        require(
            state is None or state in states, "state", state, f"must be one of {', '.join(states)}"
        )
        self._session, self._is_all = session, is_all
        self._query = FindRuns(
            PAGE_MAX,
            None if task is None else check_name("task", task),
            None if state is None else RunState(state),
            None if key is None else check_name("key", key, length_max=1024),
            None if since is None else instant("since", since),
            None if until is None else instant("until", until),
        )

    async def list(self, limit: int = 100, *, before: int | None = None) -> list[RunStatus]:
        """Return one page. For the next one, pass the `number` of its last run as `before`."""
        if type(limit) is not int or not 0 < limit <= PAGE_MAX:
            raise ConfigError(
                f"limit={limit!r}: must be 1 to {PAGE_MAX}; `async for` yields all runs"
            )
        async with self._session.visit() as client:
            return statuses_of(await client.call(replace(self._query, limit=limit, before=before)))

    async def __aiter__(self) -> AsyncIterator[RunStatus]:
        async with self._session.visit() as client:
            async for page in pages_of(client, self._query):
                for status in statuses_of(page):
                    yield status

    async def cancel(self) -> int:
        """Cancel all unfinished ones; return their number."""
        # Workflows go first, or one would fail because the run of its step was cancelled.
        # The runs of their clean-ups are later than `before`.
        before = max((run.number for run in await self.list(1)), default=0) + 1
        query = replace(self._query, before=before)
        return await self._change_all(CancelRun, query, with_steps=False) + await self._change_all(
            CancelRun, query
        )

    async def retry(self, *, accept_changes: bool = False) -> int:
        """Continue all failed and changed ones, see `Run.retry`; return their number."""
        return await self._change_all(lambda run_id: RetryRun(run_id, accept_changes), self._query)

    async def purge(self) -> int:
        """Remove all finished ones now, which also frees their keys; return their number."""
        return await self._change_all(PurgeRun, self._query)

    async def _change_all(
        self, kind: Callable[[str], Change], query: FindRuns, *, with_steps: bool = True
    ) -> int:
        if not (self._is_all or self._query != FindRuns(PAGE_MAX)):
            raise ConfigError(
                "this would change every run; give a condition, or write app.runs(all=True)"
            )
        count = 0
        async with self._session.visit() as client:
            async for page in pages_of(client, query):
                runs = [run for run in reversed(page.runs) if with_steps or not run.details.call_id]
                calls = [client.call(kind(run.id)) for run in runs]
                for outcome in await asyncio.gather(*calls, return_exceptions=True):
                    if isinstance(outcome, BaseException) and not isinstance(
                        outcome, UnknownRunError
                    ):
                        raise outcome
                    count += outcome is True
        return count


async def pages_of(client: DatabaseClient, query: FindRuns) -> AsyncIterator[RunsPage]:
    """Yield all pages of a query."""
    while (page := await client.call(query)).runs:
        yield page
        query = replace(query, before=page.runs[-1].seq)
