"""Sends a request to the owner of its key, and retries until it gets a response or the deadline passes.

A call ends with a reply, with `RejectedError` (applied nowhere), or with `IndeterminateError` (an attempt was
sent and its outcome is unknown). Every attempt of one operation carries the same operation id. No retry
starts after the deadline, because the process may have been paused until owners discarded the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from cache.asyncio_cleanup import mark_retrieved, time_limit
from cache.clock import Clock
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.locks.messages import CheckLock
from cache.cluster.maps.messages import (
    Execute,
    Get,
    GetEntry,
    GetMany,
    Modify,
    Set,
    TimeToLive,
    Value,
    as_retry,
)
from cache.cluster.near.messages import GetNear
from cache.cluster.owner.replies import ReplyOrAwaitable, confirmed, outcome
from cache.cluster.partitions.table import Table
from cache.cluster.replication.messages import OperationsFinished
from cache.cluster.replication.operations import (
    LARGE_RESULT_BYTES,
    LOWEST_INTERVAL,
    REPORT_INTERVAL,
    OperationIds,
)
from cache.cluster.routing.gather import Reads, Sets
from cache.cluster.routing.misdirected import is_misdirected
from cache.cluster.routing.outcomes import NOT_APPLIED, RETRIED, each, gave_up
from cache.cluster.routing.pacing import Pacer
from cache.cluster.routing.routes import Route, routes_of
from cache.cluster.routing.site import Site, TableSource
from cache.cluster.shared_reads.caller import SharedReader
from cache.cluster.transport.link import StalledLinkError
from cache.cluster.waiters import TopicWaiters
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    ResultLostError,
    UnavailableError,
)
from cache.metrics import Metrics
from cache.retries import Backoff
from cache.store.policies import Policies

T = TypeVar("T")

BACKOFF: Final = Backoff(first=0.002, longest=0.1)

ATTEMPT_MIN: Final = 0.001
"""Minimum timeout of an attempt, in seconds."""

SILENT: Final = (OperationTimeoutError, StalledLinkError)
"""Errors of an attempt whose member does not respond."""

FORMER_OWNER_INTERVAL: Final = 0.14
"""Seconds between the pings of a former owner while calls wait for it. A reroute takes at most two."""

READ_TIMEOUT: Final = 1.0
"""Seconds an owner has to respond to a read before the router tries a backup. The timeout doubles with each
attempt, because a large value or a slow link may need longer.
"""


class Router:
    """Sends requests to owners.

    Args:
        tables: provides the partition table.
        site: the calling process.
        dispatch: runs a request whose owner is this member.
        operations: issues the operation ids of this process.
        shared: the entries that siblings have published, if this process has siblings.
    """

    def __init__(
        self,
        *,
        config: ClusterConfig,
        tables: TableSource,
        site: Site,
        dispatch: Callable[[Any], ReplyOrAwaitable],  # Any: a map request
        operations: OperationIds,
        clock: Clock,
        metrics: Metrics,
        shared: SharedReader | None = None,
    ) -> None:
        self.config = config
        self.policies = Policies(config.maps)
        self.clock = clock
        self._now = clock.monotonic
        self.site = site
        self.shared = shared
        self._tables = tables
        self._dispatch = dispatch
        self.operations = operations
        self.pacer = Pacer()
        """Writes, loads, locks and `get_many` pass it before they get an operation id and a deadline."""
        self._retries = metrics.counter("router.retries")
        self._backup_reads = metrics.counter("router.backup_reads")
        self._reads = Reads(
            site.rpc,
            timeout=min(READ_TIMEOUT, config.operation_timeout),
            operation_timeout=config.operation_timeout,
        )
        self._sets = Sets(site.rpc, operations, timeout=config.operation_timeout)
        self.on_write: Callable[[object], None] | None = None
        """Called with each request that may write, before it is sent and after it ends.

        The near cache sets this hook to invalidate the keys that this process writes.
        """
        self._next_table: asyncio.Future[None] | None = None
        self._retrying = TopicWaiters()
        """The calls that wait to retry. With one shared future, each timeout would scan all of them."""
        site.on_table(self._on_table)
        self._closed = False
        self._watches_former_owners = False
        self._has_peers = True
        self.read_through = [name for name, store in config.stores.items() if store.read]
        """See `ClusterView.read_through`. A client learns it from the members."""
        self._routes: Sequence[Route | None] | None = None
        """The route of each partition; None until the first use after a change."""

    @property
    def is_closed(self) -> bool:
        """Whether the router rejects all operations."""
        return self._closed

    def start(self) -> None:
        """Begin to report finished operations, so that holders discard their results without a new write."""

        async def keep_reporting() -> None:
            while True:
                await asyncio.sleep(REPORT_INTERVAL)
                self._report_finished()

        self.site.scope.spawn(keep_reporting(), name="report_finished")

    def close(self) -> None:
        """Reject all further operations, and report the finished ones."""
        self._closed = True
        self._report_finished()

    def _report_finished(self) -> None:
        for finished_below in self.operations.take_report():
            self.site.report_finished(OperationsFinished(finished_below))

    def note_reply(self, request: object, reply: Reply) -> None:
        """Let the holders drop the result of a write, if `reply` has a large one."""
        size = len(reply.value or b"") if type(reply) is Value else 0
        if size >= LARGE_RESULT_BYTES and isinstance(request, Modify | Execute):
            operations = self.operations
            if received := operations.note_received(request.partition, request.operation, size):
                self.site.report_finished(OperationsFinished(operations.lowest(), tuple(received)))

    def check(self) -> None:
        """Raise `ClosedError` or `NoQuorumError` if every operation would be rejected now."""
        if self._closed:
            raise ClosedError("the node is closed")
        self.site.check_member_quorum()

    def deadline(self) -> float:
        """Return the instant by which an operation started now must end."""
        return self.clock.monotonic() + self.config.operation_timeout

    def owner(self, partition: int) -> MemberId | None:
        """Return the owner of a partition according to this member's table."""
        return self._tables.table.owners[partition]

    @property
    def owners(self) -> Sequence[MemberId | None]:
        """The owner of each partition according to this member's table."""
        return self._tables.table.owners

    @property
    def addresses(self) -> Mapping[MemberId, Address]:
        """The address of each member in the current table."""
        return self._tables.table.addresses

    def next_table(self) -> asyncio.Future[None]:
        """Return a future that resolves when the table changes."""
        if self._next_table is None or self._next_table.done():
            self._next_table = asyncio.get_running_loop().create_future()
        return self._next_table

    def _on_table(self, old: Table, new: Table) -> None:
        self._routes = None
        self._retrying.wake_all()
        if self._next_table is not None and not self._next_table.done():
            self._next_table.set_result(None)
        if old.owners != new.owners and not self._watches_former_owners:
            self._watches_former_owners = True
            asyncio.get_running_loop().call_soon(self._check_former_owners)

    def _check_former_owners(self) -> None:
        """Let the calls to silent former owners retry. The others keep waiting, and are checked again.

        A retry would only repeat the transfer that a responding member is about to finish.
        """
        is_doubtful = partial(is_misdirected, self._tables.table)
        self._watches_former_owners = self.site.rpc.fail_if_silent(is_doubtful)
        if self._watches_former_owners:
            asyncio.get_running_loop().call_later(FORMER_OWNER_INTERVAL, self._check_former_owners)

    async def call_owner(
        self, partition: int, request: Any, deadline: float | None = None, *, timeout_name: str = ""
    ) -> Reply:
        """Run a request on the partition's owner, retrying until the operation timeout or `deadline`.

        `timeout_name` names the deadline in an error, if it does not come from `operation_timeout`.
        """
        # Any: a map request.
        is_read = False  # After a given `deadline` nothing is sent, not even a read.
        if deadline is None:
            deadline, is_read = self.deadline(), type(request) in (GetEntry, TimeToLive, CheckLock)

        async def send(remaining: float) -> Reply:
            nonlocal request
            try:
                return await self._request(self.owner(partition), request, remaining)
            except IndeterminateError:
                request = as_retry(request)
                raise

        if self.on_write is not None:
            self.on_write(request)
        try:
            reply = await self._retry_until(
                send, deadline, is_read=is_read, timeout_name=timeout_name
            )
        finally:
            if self.on_write is not None:
                self.on_write(request)
        self.note_reply(request, reply)
        return reply

    async def set(
        self, map_name: str, partition: int, key: bytes, value: bytes, ttl: float
    ) -> None:
        """Write a key unconditionally, retrying until the operation timeout.

        This is the hot path of writes, so the first attempt bypasses the retry loop and may join a batch.
        The three branches are: no shortcut applies; another member owns the key; this member owns it.
        """
        if self.pacer.must_wait():
            await self.pacer.wait()
        if self.on_write is not None:
            self.on_write(Set(map_name, partition, key, value, ttl, 0))
        try:
            route = (self._routes or self._find_routes())[partition]
            is_direct = route is not None or self.site.serving[partition] is not None
            if not is_direct or self._closed or map_name in self.config.stores:
                await self._retry_set(Set(map_name, partition, key, value, ttl, 0), self._now())
            elif route is not None:
                began_at, attempt = self._now(), None
                try:
                    self.site.check_member_quorum()
                    attempt = self._sets.set(route, map_name, partition, key, value, ttl)
                    await attempt
                except RETRIED as error:
                    operation = 0 if attempt is None else self._sets.number_of(attempt)
                    request = Set(map_name, partition, key, value, ttl, operation)
                    await self._retry_set(request, began_at, error)
            else:
                operations = self.operations
                operations.last = operation = operations.last + 1
                finished_below = 0 if operation % LOWEST_INTERVAL else operations.lowest()
                request = Set(map_name, partition, key, value, ttl, operation, finished_below)
                # The timeout starts before the write can reach a backup. A lone member saves the call.
                began_at = self._now() if self._has_peers else 0.0
                try:
                    response = self._dispatch(request)
                except RETRIED as error:
                    request = Set(map_name, partition, key, value, ttl, 0)
                    await self._retry_set(request, self._now(), error)
                    return
                if type(response) is Done:
                    return
                began_at = began_at or self._now()
                operations.under_way[operation] = None
                try:
                    await response  # type: ignore[misc]  # Any other response waits for the backups.
                except RETRIED as error:
                    await self._retry_set(request, began_at, error)
                finally:
                    operations.end(operation)
        finally:
            if self.on_write is not None:
                self.on_write(Set(map_name, partition, key, value, ttl, 0))

    async def _retry_set(
        self, request: Set, began_at: float, failed: CacheError | None = None
    ) -> None:
        """Run a write through the retry loop. A request that was never sent has the id 0, and gets one."""
        operation = request.operation or self.operations.begin()
        sent = msgspec.structs.replace(
            request, operation=operation, finished_below=self.operations.lowest()
        )

        def send(remaining: float) -> Awaitable[Reply]:
            return self._request(self.owner(sent.partition), sent, remaining)

        try:
            await self._retry_until(send, began_at + self.config.operation_timeout, failed=failed)
        finally:
            if not request.operation:
                self.operations.end(operation)

    async def read(
        self, map_name: str, partition: int, key: bytes, deadline: float | None = None
    ) -> bytes | None:
        """Return a key's encoded value from its owner.

        With `read_quorum=1`, a backup serves the read if the owner does not respond.
        """
        began_at, failed = self._now(), None
        route = (self._routes or self._find_routes())[partition]
        if route is not None and not self._closed:
            self.site.check_member_quorum()
            try:  # The first attempt bypasses the retry loop, and may join a batch.
                return await self._reads.read(route.address, map_name, partition, key)
            except RETRIED as error:
                self._retries.add()
                failed = error
        if deadline is None:
            deadline = began_at + self.config.operation_timeout
        request = Get(map_name, partition, key, False)
        return await self._read_with_retries(request, deadline, failed)

    async def peek(
        self, map_name: str, partition: int, key: bytes, deadline: float
    ) -> bytes | None:
        """Read a key like `read`, but do not load it from the map's store."""
        request = Get(map_name, partition, key, False, loads=False)
        return await self._read_with_retries(request, deadline, None)

    def _find_routes(self) -> Sequence[Route | None]:
        routes = routes_of(self._tables.table, self.site.member, self.site.address_of)
        self._routes, self._has_peers = routes, len(self.addresses) > 1
        return routes

    async def _read_with_retries(
        self, request: Get, deadline: float, failed: CacheError | None
    ) -> bytes | None:
        """Alternate between the owner and its backups. `failed` is the error of an earlier attempt.

        Raises:
            StalledLinkError: an attempt got no response, and the retries found their links full.
        """
        partition, attempt = request.partition, int(failed is not None)
        is_silent = isinstance(failed, SILENT)
        backup = msgspec.structs.replace(request, backup=True)

        async def send(remaining: float) -> Reply:
            nonlocal attempt, is_silent
            attempt += 1
            member, message = self.owner(partition), request
            # The table must be confirmed, because an old one may name a former backup with stale data.
            # A stalled member may wrongly consider itself the coordinator and confirm its own table.
            if (
                attempt % 2 == 0
                and self.config.read_quorum == 1
                and not self.site.stalled
                and await self._tables.confirm(min(remaining, READ_TIMEOUT))
            ):
                self._backup_reads.add()
                member = self.owner(partition)
                if replicas := self._tables.table.rows[partition].replicas[1:]:
                    member, message = replicas[(attempt // 2 - 1) % len(replicas)], backup
            attempt_timeout = READ_TIMEOUT * 2 ** (attempt - 1)
            try:
                return await self._request(
                    member, message, min(self._remaining(deadline), attempt_timeout)
                )
            except SILENT:
                is_silent |= message is request
                raise

        try:
            reply = await self._retry_until(send, deadline, is_read=True)
        except OverloadedError as error:
            if is_silent:
                raise StalledLinkError(f"the owner did not respond; then: {error}") from error
            raise
        assert isinstance(reply, Value)
        return reply.value

    async def read_on_owner(
        self, partition: int, request: Get | GetNear, deadline: float | None = None
    ) -> tuple[Reply, MemberId, float]:
        """Run a read on the partition's owner, never on a backup.

        Returns:
            (reply, member that replied, instant at which the successful attempt was sent).
        """
        deadline = self.deadline() if deadline is None else deadline
        return await self._retry_idempotent(
            partition, lambda: request, READ_TIMEOUT, deadline, growth=2
        )

    async def call_idempotent(
        self, partition: int, request: Callable[[], Any], attempt_timeout: float, deadline: float
    ) -> tuple[Reply, float]:
        """Send idempotent requests to a partition's owner until it responds or the deadline passes.

        `request` builds the message of each attempt. An attempt times out after `attempt_timeout` seconds.
        The request may write, so the call raises `IndeterminateError` if an attempt may have been applied.

        Returns:
            (reply, instant at which the successful attempt was sent).
        """
        # Any: a map request.
        reply, _, sent_at = await self._retry_idempotent(
            partition, request, attempt_timeout, deadline, is_read=False
        )
        return reply, sent_at

    async def poll(self, partition: int, request: Any, wait: float) -> Reply:  # Any: a request
        """Send a long-polling request, which the partition's owner may hold for `wait` seconds."""
        attempt_timeout = wait + READ_TIMEOUT
        reply, _, _ = await self._retry_idempotent(
            partition, lambda: request, attempt_timeout, self.deadline() + attempt_timeout
        )
        return reply

    async def _retry_idempotent(
        self,
        partition: int,
        request: Callable[[], Any],
        attempt_timeout: float,
        deadline: float,
        *,
        growth: float = 1,
        is_read: bool = True,
    ) -> tuple[Reply, MemberId, float]:
        """Retry an idempotent request. Each attempt multiplies its timeout, `attempt_timeout`, by `growth`.

        Returns:
            (reply, member that replied, instant at which the successful attempt was sent).
        """
        # Any: a map request.
        queried: MemberId | None = None
        sent_at = 0.0

        async def send(remaining: float) -> Reply:
            nonlocal queried, sent_at, attempt_timeout
            timeout, attempt_timeout = min(attempt_timeout, remaining), attempt_timeout * growth
            queried, sent_at = self.owner(partition), self.clock.monotonic()
            return await self._request(queried, request(), timeout)

        reply = await self._retry_until(send, deadline, is_read=is_read)
        assert queried is not None, "a member responded"
        return reply, queried, sent_at

    def send_once(self, member: MemberId, request: Any, timeout: float) -> asyncio.Future[Reply]:
        """Send a request to one member, once."""
        # Any: a map request.
        response = self._start(member, request, timeout)
        if isinstance(response, asyncio.Future):
            response.add_done_callback(mark_retrieved)
            return response
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        if isinstance(response, CacheError):
            future.set_exception(response)
            future.exception()  # Marks it as retrieved, because the caller may never await it.
        else:
            assert not isinstance(response, Awaitable), "a handler returns a reply or a future"
            future.set_result(response)
        return future

    async def to_members(
        self, requests: Sequence[tuple[MemberId | None, Any]], *, share: float = 1.0
    ) -> list[Reply | CacheError]:
        """Send each request to its member, once and concurrently; return the replies and errors.

        The requests get `share` of the operation timeout, which leaves the rest for the caller's retries.

        This member's own `GetMany` requests wait together, within one share. Any other local handler that
        returns a coroutine starts after the requests before it have ended, and gets the whole share again.
        """
        # Any: a map request.
        timeout = share * self.config.operation_timeout
        if self.on_write is not None:
            for _, request in requests:
                self.on_write(request)
        responses = [self._start(member, request, timeout) for member, request in requests]
        own = self.site.member
        own_reads = [
            place
            for place, (member, request) in enumerate(requests)
            if member == own
            and type(request) is GetMany
            and isinstance(responses[place], Awaitable)
        ]
        replies: list[Reply | CacheError] = []
        try:
            if own_reads and len(requests) > 1:
                await self._finish_together(responses, own_reads, self._now() + timeout)
            for response, (member, _) in zip(responses, requests, strict=True):
                if isinstance(response, (msgspec.Struct, CacheError)):
                    replies.append(response)
                    continue
                try:  # A request to another member has its own deadline.
                    replies.append(
                        await (confirmed(response, timeout) if member == own else response)
                    )
                except CacheError as error:
                    replies.append(error)
            return replies
        finally:
            if self.on_write is not None:
                for _, request in requests:
                    self.on_write(request)
            for response in responses[len(replies) :]:
                if isinstance(response, asyncio.Future):
                    if not response.done():
                        response.cancel()  # The caller was cancelled.
                    mark_retrieved(response)
                elif asyncio.iscoroutine(response):
                    response.close()  # Finished, or never started because the caller was cancelled.

    async def _finish_together(
        self, responses: list[ReplyOrAwaitable | CacheError], places: Sequence[int], deadline: float
    ) -> None:
        """Await the responses at `places` concurrently, and replace each with its reply or error."""

        async def finish(place: int) -> None:
            responses[place] = await outcome(responses[place], self._remaining(deadline))

        await each(places, finish)

    def notify_owner(self, partition: int, request: Any, *, retry: Any = None) -> None:
        """Send a request to a partition's owner at once, and ignore the response.

        If it fails, a task sends the request `retry` for up to the operation timeout, if there is one.
        """
        # Any: a map request.

        async def repeat() -> None:
            with suppress(CacheError):
                await self.call_owner(partition, retry)

        def ended(result: object) -> None:
            if retry is not None and isinstance(result, RETRIED):
                self.site.scope.spawn_if_open(repeat(), name="notify")

        response = self._start(self.owner(partition), request, self.config.operation_timeout)
        if isinstance(response, asyncio.Future):
            response.add_done_callback(lambda done: ended(done.cancelled() or done.exception()))
        else:
            ended(response)

    def _start(
        self, member: MemberId | None, request: Any, timeout: float
    ) -> ReplyOrAwaitable | CacheError:
        # Any: a map request.
        try:
            if member == self.site.member:
                return self._dispatch(request)
            return self._request(member, request, timeout)
        except CacheError as error:
            return error

    def _request(self, member: MemberId | None, request: Any, remaining: float) -> Awaitable[Reply]:
        # Any: a map request.
        if member == self.site.member:
            return confirmed(self._dispatch(request), remaining)
        address = None if member is None else self.site.address_of(member)
        if address is None:
            raise self._no_owner()
        return self.site.rpc.call(address, request, timeout=remaining)

    async def _retry_until(
        self,
        send: Callable[[float], Awaitable[T]],
        deadline: float,
        *,
        is_read: bool = False,
        failed: CacheError | None = None,
        timeout_name: str = "",
    ) -> T:
        """Retry `send` until it returns. `failed` is the error of an attempt that the caller already made."""
        unknown: IndeterminateError | None = None
        last, failures = failed, 0
        remaining = deadline - self.clock.monotonic()
        if last is None and remaining <= 0 and not is_read:  # A batch made the first attempt.
            last = UnavailableError("no time was left to send the request")
        while True:
            if last is None:
                try:
                    self.check()
                    return await send(max(ATTEMPT_MIN, remaining))
                except ResultLostError:
                    raise
                except RETRIED as error:
                    last = error
                except NOT_APPLIED as error:
                    if unknown is None:
                        raise
                    # This attempt was rejected, but an earlier one may have been applied.
                    raise IndeterminateError(f"{unknown}; then: {error}") from error
            if isinstance(last, IndeterminateError) and not is_read:
                unknown = last
            self._retries.add()
            failures, now = failures + 1, self.clock.monotonic()
            if not await BACKOFF.wait(failures, now, deadline=deadline, sleep=self._wait_for_table):
                break
            # A member is notified when an owner dies, but a client has to request the table.
            if isinstance(last, NotOwnerError) or not self.site.member:
                await self._refresh(deadline)
            if self.pacer.must_wait():
                await self.pacer.wait(is_retry=True)
            if (remaining := deadline - self.clock.monotonic()) <= 0:
                break
            last = None
        timeout_name = timeout_name or f"operation_timeout={self.config.operation_timeout} s"
        raise gave_up(unknown, last, timeout_name) from last

    def _no_owner(self) -> UnavailableError:
        if any(row.replicas for row in self._tables.table.rows):
            return UnavailableError("a partition has no owner yet")
        return UnavailableError("no member holds data: start the application's workers or nodes")

    def _remaining(self, deadline: float) -> float:
        return max(ATTEMPT_MIN, deadline - self.clock.monotonic())

    async def _refresh(self, deadline: float) -> None:
        """Fetch the table, but stop waiting for the coordinator at `deadline`."""
        with suppress(TimeoutError, ClosedError):  # The next attempt reports a close.
            async with time_limit(max(0.0, deadline - self.clock.monotonic())):
                await self._tables.refresh()

    async def _wait_for_table(self, seconds: float) -> None:
        """Wait up to `seconds` for a new table, because an outdated table causes most retries."""
        await self._retrying.wait(b"", seconds)

    async def until_done(
        self, advance: Callable[[float], Awaitable[T | None]], what: str, deadline: float
    ) -> T:
        """Repeat the rounds of an operation on many partitions, until `advance` returns a result.

        `advance` takes the share of the operation timeout that is left.

        Raises:
            UnavailableError: the operation timeout passed.
        """

        async def send(remaining: float) -> T:
            if (result := await advance(remaining / self.config.operation_timeout)) is None:
                is_owned = all(row.replicas for row in self._tables.table.rows)
                reason = "an owner rejected it or did not finish" if is_owned else self._no_owner()
                raise NotOwnerError(f"{what}: {reason}")  # The retry fetches the table.
            return result

        try:
            return await self._retry_until(send, deadline)
        except NotOwnerError as error:
            raise UnavailableError(str(error)) from error
