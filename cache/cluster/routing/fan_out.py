"""Runs an operation on every partition of a map, also while partitions migrate."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.ids import MemberId
from cache.cluster.maps.messages import Counted
from cache.cluster.queries.messages import EntriesPage
from cache.cluster.routing.outcomes import BATCH_SHARE, NOT_APPLIED
from cache.cluster.routing.router import Router
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    IndeterminateError,
    NoQuorumError,
    RemoteProtocolError,
    StoreError,
    UnavailableError,
)

T = TypeVar("T")

TOO_LONG: Final = f"gave up after {OPERATION_TIMEOUT_MAX:g} s, the limit of one call"


class _Progress:
    """The progress of a request to all owners."""

    def __init__(self) -> None:
        self.total = 0
        self.is_unknown = False
        """Whether the outcome of some request is unknown."""
        self.lacks_dump = False
        """Whether some owner has reported `Counted.lacks_dump`."""

    @property
    def is_any(self) -> bool:
        """Whether the operation had, or may have had, any effect."""
        return self.total > 0 or self.is_unknown


class FanOut:
    """Sends requests to the owners of all partitions, and retries the partitions that fail."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._partition_count = router.config.partition_count

    async def count(self, request: Callable[[list[int]], Any], what: str) -> int:
        """Send each owner a request for its partitions; return the sum of their counts.

        Raises:
            RejectedError: some partitions had no owner within the operation timeout.
        """
        # Any: a map request about these partitions.
        return await self._count(request, what, _Progress())

    async def remove(self, request: Callable[[list[int], int, int], Any], what: str) -> int:
        """Remove keys on every owner; return how many. Retries take effect once.

        The timeout restarts whenever an owner has finished a part of a large removal. The whole call ends
        within `OPERATION_TIMEOUT_MAX`, because owners recognise a retry only for that long.

        Args:
            request: builds the request from the partitions, the operation id and `OperationIds.lowest`.
            what: the name of the operation, for error messages.

        Raises:
            RejectedError: no key was removed.
            IndeterminateError: some keys were removed, or may have been; or a missing dump may have more.
        """
        # Any: a map request about these partitions.
        if self._router.pacer.must_wait():
            await self._router.pacer.wait()
        operations, progress = self._router.operations, _Progress()
        first = operations.begin(self._partition_count)
        try:
            count = await self._count(
                lambda owned: request(owned, first, operations.lowest()),
                what,
                progress,
                share=BATCH_SHARE,
            )
        except NOT_APPLIED as error:
            if not progress.is_any:
                raise
            text = f"{what}: some keys were removed, or may have been; then: {error}"
            if isinstance(error, UnavailableError):
                text += (
                    ". Call it again for the remaining keys."
                    " A large partition or a slow store may need a longer operation_timeout"
                )
            raise IndeterminateError(text) from error
        finally:
            operations.end(first)
        if progress.lacks_dump:
            raise IndeterminateError(
                f"{what} removed {count} keys, but others may be in the dump of a host that has not"
                " started; start all hosts, and call it again. `cache members` says when that dump expires"
            )
        return count

    async def _count(
        self,
        request: Callable[[list[int]], Any],
        what: str,
        progress: _Progress,
        *,
        share: float = 1.0,
    ) -> int:
        # Any: a map request about these partitions.
        todo = list(range(self._partition_count))
        replies: list[Reply | CacheError] = []

        async def advance(left: float) -> int | None:
            nonlocal todo
            members, todo = self._by_owner(todo), []
            requests = [(member, request(owned)) for member, owned in members]
            replies[:] = await self._router.to_members(requests, share=min(share, left))
            for (_, partitions), reply in zip(members, replies, strict=True):
                if isinstance(reply, CacheError):
                    progress.is_unknown |= isinstance(reply, IndeterminateError)
                    todo.extend(partitions)
                    continue
                assert isinstance(reply, Counted)
                progress.total += reply.count
                progress.lacks_dump |= reply.lacks_dump
                todo.extend(reply.rejected)
            has_more = any(isinstance(one, Counted) and one.has_more for one in replies)
            return progress.total if has_more or not todo else None

        now = self._router.clock.monotonic
        ends_at = now() + OPERATION_TIMEOUT_MAX
        while todo:
            if now() >= ends_at:
                raise UnavailableError(TOO_LONG)
            await self._until_done(advance, what, replies, ends_at)
        return progress.total

    async def _until_done(
        self,
        advance: Callable[[float], Awaitable[T | None]],
        what: str,
        replies: Sequence[Reply | CacheError],
        ends_at: float = math.inf,
    ) -> T:
        """Run `Router.until_done`. If it times out because of a store or a quorum, raise that error.

        `advance` must keep the replies of its last round in `replies`. The timeout ends by `ends_at`.
        """
        deadline = min(self._router.deadline(), ends_at)
        try:
            return await self._router.until_done(advance, what, deadline)
        except UnavailableError as error:
            if self._router.clock.monotonic() >= ends_at:
                raise UnavailableError(TOO_LONG) from error
            causes = (one for one in replies if isinstance(one, StoreError | NoQuorumError))
            raise next(causes, error) from None

    async def pages(
        self,
        request: Callable[[list[int], bytes], Any],
        what: str,
        partitions: Iterable[int] | None = None,
    ) -> AsyncIterator[EntriesPage]:
        """Yield pages of entries from all owners. Each partition resumes after its last key.

        Args:
            request: builds the request from the partitions and the cursor of the first of them.
            what: the name of the operation, for error messages.
            partitions: the partitions to list; None for all.

        Raises:
            NoQuorumError: an owner still lacked its quorum when the operation timeout passed.
            UnavailableError: no owner returned a page within the operation timeout.
        """
        # Any: a map request.
        every = range(self._partition_count)
        cursors = dict.fromkeys(every if partitions is None else partitions, b"")
        replies: list[Reply | CacheError] = []
        advance = partial(self._round, cursors, replies, request)
        while cursors:
            for page in await self._until_done(advance, what, replies):
                yield page
            await asyncio.sleep(0)  # Local pages may never have yielded to the event loop.

    async def _round(
        self,
        cursors: dict[int, bytes],
        replies: list[Reply | CacheError],
        request: Callable[[list[int], bytes], Any],
        share: float,
    ) -> list[EntriesPage] | None:
        """Request a page from every owner; return None if none made progress.

        This advances the cursors, removes those of finished partitions, and replaces the `replies`.
        """
        # Any: a map request.
        # A partly listed partition goes first, because a request has a cursor only for its first partition.
        order = sorted(cursors, key=lambda partition: (not cursors[partition], partition))
        requests = []
        for member, partitions in self._by_owner(order):
            started = [p for p in partitions if cursors[p]]
            listed = [*started[:1], *(p for p in partitions if not cursors[p])]
            requests.append((member, request(listed, cursors[listed[0]])))
        pages = []
        replies[:] = await self._router.to_members(requests, share=share)
        for reply in replies:
            if isinstance(reply, CacheError):
                if isinstance(reply, RemoteProtocolError):
                    raise reply  # A retry would fail in the same way.
                continue
            assert isinstance(reply, EntriesPage)
            for partition in reply.finished:
                cursors.pop(partition, None)
            if reply.halfway in cursors:
                cursors[reply.halfway] = reply.after
            if reply.finished or reply.halfway >= 0:
                pages.append(reply)
        return pages or None

    def _by_owner(self, partitions: Iterable[int]) -> list[tuple[MemberId | None, list[int]]]:
        by_owner: dict[MemberId | None, list[int]] = {}
        for partition in partitions:
            by_owner.setdefault(self._router.owner(partition), []).append(partition)
        return list(by_owner.items())
