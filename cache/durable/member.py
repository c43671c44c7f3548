"""`Member`: one process's part in durable work. It serves the shards that it owns, and calls their owners."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Coroutine
from contextlib import AsyncExitStack, suppress
from contextvars import Context
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from cache.asyncio_cleanup import time_limit, time_limit_at
from cache.cluster.client.messages import Called
from cache.cluster.ids import Address
from cache.cluster.scope import Scope
from cache.cluster.wire.registry import Reply
from cache.durable.catalog import Catalog
from cache.durable.computing import Computations
from cache.durable.config import AppConfig
from cache.durable.errors import UnreadableRecordError
from cache.durable.holds import Holds
from cache.durable.locations import Opened
from cache.durable.messages import (
    PROGRESS,
    REQUESTS,
    RESPONSES,
    CallEntity,
    Progress,
    Request,
    ShardResponse,
    Watch,
    WorkerRequest,
)
from cache.durable.owner.committer import Committer
from cache.durable.owner.dispatch import Dispatcher
from cache.durable.owner.owner import Owner
from cache.durable.owner.shard import Workplace
from cache.durable.owner.stalls import SoftGate
from cache.durable.owner.threads import Threads
from cache.durable.pacing import ITEMS_PER_TURN, for_each
from cache.durable.placement import Offer, Profile, Rank
from cache.durable.records import ShardRecords, runs_first
from cache.durable.store import shard_of
from cache.errors import (
    ClosedError,
    IndeterminateError,
    NoQuorumError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    RejectedError,
    UnavailableError,
)
from cache.logs import GuardedLogger
from cache.retries import BACKGROUND, FOREGROUND

logger = GuardedLogger(__name__)

LAST_WRITE_TIMEOUT: Final = 2.0
"""Seconds for which a leaving member waits for its last write."""

LOCAL_ADDRESS: Final = Address("local:0")
"""The address of a member that has no network."""


class Member:
    """Follows the keeper: reads the shards that it gains, and stops serving those that it loses."""

    def __init__(
        self,
        opened: Opened,
        *,
        catalog: Catalog,
        config: AppConfig,
        is_worker: bool,
    ) -> None:
        name, store, environment, self._network = opened
        self.store = store
        self.config = config
        self.loop = asyncio.get_running_loop()
        self.clock = environment.clock
        self.rng = environment.seed(f"durable/{name}")
        self._is_leaving = False
        self._scope = Scope(name)
        self._workplace = Workplace(
            member=name,
            config=config,
            catalog=catalog,
            clock=environment.clock,
            rng=self.rng,
            scope=self._scope,
            committer=Committer(store),
            threads=Threads(config.threads_max),
            bodies=SoftGate(config.bodies_max if is_worker else 0),
        )
        self._computations = Computations(self._workplace, store)
        # Waits for results and for slots have separate shares of a connection. A quarter stays free.
        in_flight_max = sys.maxsize if self._network is None else self._network.in_flight_max
        self._watches = Holds(max(1, in_flight_max // 2), self.rng)
        holds = Holds(max(1, in_flight_max // 4), self.rng)
        self._dispatcher = Dispatcher(self._workplace, self._call_worker, holds)
        profile = Profile(
            config.worker_name or socket.gethostname(), tuple(config.tags), dict(config.resources)
        )
        self._offer = Offer(
            LOCAL_ADDRESS, Rank.WORKER if is_worker else Rank.CALLER, config.weight, profile
        )
        self._owners: dict[int, Owner] = {}
        self._fenced: dict[int, int] = {}
        """The lost token of each shard. This member never serves that token again, even if it is listed."""
        self._calls: dict[asyncio.Future[Reply], tuple[int, Address]] = {}
        """The calls to other members that are under way, each with its shard and that shard's owner."""
        self._problem = ""
        """The reason why shards cannot be read or handed over; empty if there is none."""
        self._idle = asyncio.Event()
        """Set when none of the application's code executes here, or for this member's shards."""
        self._moving = asyncio.Lock()
        """Held while shards retire, so that their last write precedes a hand-over, a read or the stop."""

    @property
    def has_stopped(self) -> bool:
        """Whether the member was closed, or its event loop has shut down."""
        return self._workplace.committer.has_stopped

    # -- start and stop --------------------------------------------------------------------------

    async def start(self) -> None:
        """Join, and read the first shards.

        Raises:
            ConfigError: a payload may be too large for the network.
            StorageError: the store cannot be read or written.
        """
        try:
            self._spawn(self._workplace.committer.run(), "commit")
            if self._network is not None:
                if self._workplace.is_worker:  # Another process may lack the application's config.
                    self._network.check_payload(self.config.payload_bytes_max)
                self._offer = replace(
                    self._offer, address=await self._network.listen(self._on_call)
                )
            await self.store.join(self._offer)
            self._follow_members()
            try:
                await self._reconcile()
            except UnreadableRecordError as error:
                self._note_problem(error)
                self._workplace.attention.set()  # `_follow` tries those shards again.
            self._spawn(self._watch_keeper(), "watch")
            self._spawn(self._follow(), "follow")
        except BaseException:
            await self.abort()
            raise

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        Context().run(self._scope.spawn, work, name=name)

    async def close(self) -> None:
        """Start no further run, let the running ones finish within `leave_timeout`, and stop."""
        try:
            if not self.has_stopped:
                await self._leave()
        finally:
            await self.abort()

    async def _leave(self) -> None:
        self._is_leaving, self._workplace.bodies.limit = True, 0
        self.store.leave()
        for owner in self._owners.values():
            owner.schedules.stop()
        with suppress(TimeoutError):
            async with time_limit(self.config.leave_timeout):
                while not self._is_idle():
                    self._idle.clear()
                    self._workplace.attention.set()
                    await self._idle.wait()
        for owner in self._owners.values():
            owner.runs.suspend()
        with suppress(TimeoutError):
            async with time_limit(LAST_WRITE_TIMEOUT), self._moving:
                await self._retire(list(self._owners))

    def _is_idle(self) -> bool:
        shards = (owner.shard for owner in self._owners.values())
        return all(shard.is_idle for shard in shards) and self._computations.is_idle

    async def abort(self) -> None:
        """Stop at once, as a crash would. Idempotent."""
        self._workplace.bodies.limit = 0
        # The callbacks run in reverse order. Each runs even if another fails or is cancelled.
        async with AsyncExitStack() as steps:
            if self._network is not None:
                steps.push_async_callback(self._network.close)
            steps.push_async_callback(self.store.close)
            steps.push_async_callback(self._scope.close)
            while self._owners:
                self._owners.popitem()[1].close()
            self._computations.drop_all()

    # -- shards ----------------------------------------------------------------------------------

    async def _watch_keeper(self) -> None:
        while True:
            await self.store.changed()
            self._drop_lost()
            if self.store.is_cut_off:
                self._computations.drop_all()
            self._follow_members()
            self._workplace.attention.set()
            # A call to a paused member would otherwise wait until its deadline.
            for call, (shard, address) in self._calls.items():
                if self.store.owner(shard) != address and not call.done():
                    call.set_exception(IndeterminateError(f"shard {shard} has left {address}"))

    def _follow_members(self) -> None:
        members = {self._workplace.member: self._offer, **self.store.members()}
        if gone := self._dispatcher.follow(members):
            self._computations.drop_owners(gone)
            for owner in self._owners.values():
                owner.runs.continue_changed(gone)

    async def _follow(self) -> None:
        async def reconcile() -> None:
            self._workplace.attention.clear()
            async with self._moving:
                await self._reconcile()

        while True:
            await self._workplace.attention.wait()
            await BACKGROUND.run(reconcile, on_error=self._note_problem)
            self._problem = ""

    def _note_problem(self, error: Exception) -> None:
        if self._problem != (problem := str(error) or repr(error)):
            logger.error("durable.takeover_failed", exc_info=error)
        self._problem = problem

    def _drop_lost(self) -> None:
        owned = self.store.owned()
        for number, owner in list(self._owners.items()):
            if owner.shard.is_lost or owned.get(number) != owner.shard.token:
                self._fenced[number] = owner.shard.token
                self._owners.pop(number).close()

    async def _reconcile(self) -> None:
        """Stop serving lost shards, hand idle ones over to their planned owners, and read the new ones."""
        self._drop_lost()
        unwanted = set(self.store.unwanted())
        for number, owner in self._owners.items():
            owner.shard.should_move = self._is_leaving or number in unwanted
        if self._is_idle():
            self._idle.set()
        busy = {number for number, owner in self._owners.items() if not owner.shard.is_idle}
        owned = self.store.owned()
        if leaving := {number: owned[number] for number in sorted(unwanted - busy)}:
            await self._retire(list(leaving))
            await self.store.give(leaving)
        gained = {
            number: token
            for number, token in self.store.owned().items()
            if number not in self._owners and self._fenced.get(number) != token
        }
        if gained:
            await self._take_over(gained)
            self._workplace.attention.set()

    async def _take_over(self, tokens: dict[int, int]) -> None:
        """Read shards and serve them. One that cannot be decoded does not hold up the others."""
        unreadable: dict[int, Exception] = {}
        contents = await self.store.read(tokens)
        is_complete = len(contents) == len(tokens)
        # The calls for small shards must not wait for a large one.
        for number in sorted(contents, key=lambda number: len(contents[number]) // ITEMS_PER_TURN):
            stored, records = contents.pop(number), ShardRecords()
            try:
                await for_each(runs_first(stored), records.add)
            except UnreadableRecordError as error:
                unreadable[number] = error
                continue
            owner = Owner(
                number, tokens[number], self._workplace, self._dispatcher, self.call_owner
            )
            self._owners[number] = owner  # Its first runs may start while it restores the others.
            await owner.restore(records)
            if stored:
                await asyncio.sleep(0)
        if unreadable:
            raise UnreadableRecordError(
                f"shards {sorted(unreadable)} are not served: {unreadable[min(unreadable)]}"
            )
        if not is_complete:  # The keeper may still list the outdated tokens.
            self.store.hurry()
            await asyncio.sleep(BACKGROUND.first)

    async def _retire(self, numbers: list[int]) -> None:
        """Stop serving shards, and wait until their last changes are stored."""
        writes = []
        for number in numbers:
            if (owner := self._owners.pop(number, None)) is not None:
                owner.close()
                writes.append(self._workplace.committer.stored((number, owner.shard.token)))
        await asyncio.gather(*writes, return_exceptions=True)

    # -- calls -----------------------------------------------------------------------------------

    async def call_owner(self, request: Request) -> ShardResponse:
        """Send a request to the owner of its shard, and repeat it until `operation_timeout` has passed.

        Raises:
            RejectedError: the request was not applied.
            IndeterminateError: it may have been applied.
        """
        number = shard_of(request.target)
        deadline = self.loop.time() + self.config.operation_timeout
        may_be_applied = False

        async def attempt() -> ShardResponse:
            # A step repeats without a limit, so a turn that it begins must have the time to finish.
            has_own_timeout = isinstance(request, CallEntity) and request.is_step
            own = self.loop.time() + self.config.operation_timeout if has_own_timeout else deadline
            try:
                return await self._call_owner_once(number, request, own)
            except ClosedError as error:  # Either member may have stopped during the call.
                raise IndeterminateError(str(error)) from error

        def note(error: Exception) -> None:
            nonlocal may_be_applied
            may_be_applied |= isinstance(error, IndeterminateError)
            if not isinstance(error, OverloadedError):  # A look would only add to the load.
                self.store.hurry()

        def may_repeat() -> bool:
            return not self.has_stopped and self.loop.time() + FOREGROUND.longest < deadline

        try:
            return await FOREGROUND.run(attempt, on_error=note, may_repeat=may_repeat)
        except (RejectedError, IndeterminateError) as error:
            problem = error
        if may_be_applied:
            raise OperationTimeoutError(f"{request.target}: no confirmation in time ({problem})")
        if isinstance(self.store.problem, NoQuorumError):
            raise NoQuorumError(f"{request.target}: {self.store.problem}")
        if isinstance(problem, NotOwnerError):
            raise UnavailableError(f"{request.target}: no worker served it in time ({problem})")
        raise problem

    async def watch(self, run_id: str) -> ShardResponse:
        """Wait for the end of a run, and return its record. The wait may end early, so the caller repeats it.

        A request waits at another member only while few others do, because they would fill the connection.
        Otherwise this call waits here, and then polls. It raises the errors of `call_owner`.
        """
        number, wait = shard_of(run_id), self.config.operation_timeout / 2
        if (owner := self._owners.get(number)) is not None:
            await owner.runs.wait_for_end(run_id)
        if self._network is None or number in self._owners:
            return await self.call_owner(Watch(run_id, wait))
        async with self._watches.enter(self.store.owner(number), wait) as may_wait:
            return await self.call_owner(Watch(run_id, wait if may_wait else 0.0))

    async def _call_owner_once(
        self, number: int, request: Request, deadline: float
    ) -> ShardResponse:
        address = self.store.owner(number)
        if self._network is None or address in (None, self._offer.address):
            return await self._serve(number, request, deadline)
        assert address is not None
        encoded, timeout = msgspec.msgpack.encode(request), deadline - self.loop.time()
        self._calls[call := self._network.call(address, encoded, timeout)] = number, address
        try:
            reply = await call
        finally:
            del self._calls[call]
        assert isinstance(reply, Called)
        return RESPONSES.decode(reply.result)

    async def _call_worker(
        self, address: Address, request: WorkerRequest, timeout: float
    ) -> Progress:
        if self._network is None or address == self._offer.address:
            return await self._computations.serve(request)
        reply = await self._network.call(address, msgspec.msgpack.encode(request), timeout)
        assert isinstance(reply, Called)
        return PROGRESS.decode(reply.result)

    async def _on_call(self, encoded: bytes) -> Called:
        request = REQUESTS.decode(encoded)
        if isinstance(request, WorkerRequest):
            return Called(msgspec.msgpack.encode(await self._computations.serve(request)))
        deadline = self.loop.time() + self.config.operation_timeout
        response = await self._serve(shard_of(request.target), request, deadline)
        return Called(msgspec.msgpack.encode(response))

    async def _serve(self, number: int, request: Request, deadline: float) -> ShardResponse:
        if (owner := self._owners.get(number)) is None:
            self.store.hurry()
            raise NotOwnerError(
                self._problem or str(self.store.problem or f"shard {number} is moving")
            )
        try:
            async with time_limit_at(deadline):
                return await owner.serve(request)
        except TimeoutError:
            raise OperationTimeoutError(
                "the store is slow or full, most of its hosts are down, or an entity is busy"
            ) from None
