"""Operations on many keys: concurrent requests to their owners, then retries of the keys that failed."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from cache.cluster.ids import MemberId
from cache.cluster.maps.messages import (
    DeleteMany,
    GetMany,
    Many,
    Modification,
    Modify,
    Outcomes,
    Set,
    SetMany,
    Value,
)
from cache.cluster.routing.columns import Columns, Fetched
from cache.cluster.routing.delivery import Delivery, KeyCall
from cache.cluster.routing.outcomes import BATCH_SHARE, raise_failed
from cache.cluster.routing.router import Router
from cache.cluster.routing.slices import Slices, error_of_next_slices
from cache.cluster.wire.messages import CODE_INDETERMINATE, CODE_UNAVAILABLE, NEVER
from cache.errors import CacheError, IndeterminateError, RemoteProtocolError
from cache.keys import K, Key

# Any: the type of the keys
SharedValues = Callable[[MemberId | None, Columns[Any]], list[bytes] | None]
"""Reads the keys of one owner without a request; see `MapAccess.shared_values`."""


class Batches:
    """Sends columns of keys of one map to their owners.

    Args:
        on_write: receives the keys of each slice before it is written.
    """

    def __init__(
        self,
        name: str,
        router: Router,
        shared: SharedValues | None = None,
        on_write: Callable[[Sequence[Key]], None] = lambda keys: None,
    ) -> None:
        self._on_write = on_write
        self._name = name
        self._router = router
        self._shared = shared

    async def get(self, columns: Columns[K], share: float) -> Fetched[K]:
        """Read the keys. Keys without a response are left out.

        The owners get `share` of the operation timeout.
        """
        keys: list[K] = []
        values: list[bytes | None] = []
        requested, requests = [], []
        for member, batch in self._by_owner(columns):
            if self._shared is not None and (shared := self._shared(member, batch)) is not None:
                keys += batch.keys
                values += shared
            else:
                requested.append(batch.keys)
                request = GetMany(self._name, batch.partitions, batch.encoded, False)
                requests.append((member, request))
        replies = await self._router.to_members(requests, share=share) if requests else ()
        for its_keys, reply in zip(requested, replies, strict=True):
            if not isinstance(reply, CacheError):
                assert isinstance(reply, Many)
                keys += its_keys[: len(reply.values)]
                values += reply.values[: len(its_keys)]
        return keys, values

    async def set(self, columns: Columns[K], encoded: Mapping[K, bytes], seconds: float) -> None:
        """Store the encoded values, which have the order of `columns`.

        Raises:
            RejectedError: no key was stored.
            BatchError: names the keys that were not, or may not have been, stored.
        """

        def batched(batch: Columns[K], first: int, finished_below: int) -> SetMany:
            values = [encoded[key] for key in batch.keys]
            place = (self._name, batch.partitions, batch.encoded)
            return SetMany(*place, values, seconds, first, finished_below)

        def single(key: K, place: bytes, partition: int, operation: int) -> Set:
            finished_below = self._router.operations.lowest()
            return Set(
                self._name, partition, place, encoded[key], seconds, operation, finished_below
            )

        await self._write(columns, batched, single, list(map(len, encoded.values())))

    async def delete(self, columns: Columns[K]) -> int:
        """Remove the keys; return how many were present.

        Raises:
            RejectedError: no key was removed.
            BatchError: names the keys that were not, or may not have been, removed.
        """

        def batched(batch: Columns[K], first: int, finished_below: int) -> DeleteMany:
            return DeleteMany(self._name, batch.partitions, batch.encoded, first, finished_below)

        def single(_: K, place: bytes, partition: int, operation: int) -> Modify:
            return Modify(
                self._name, partition, place, operation, Modification.DELETE, b"", NEVER, 0
            )

        return await self._write(columns, batched, single)

    async def _write(
        self,
        columns: Columns[K],
        batched: Callable[[Columns[K], int, int], SetMany | DeleteMany],
        single: Callable[[K, bytes, int, int], Set | Modify],
        sizes: Sequence[int] = (),
    ) -> int:
        """Write the keys slice by slice; return how many of them changed."""
        changed, count = 0, len(columns.keys)
        failed: dict[Key, CacheError] = {}
        async for part in Slices(count, sizes):
            keys = columns.between(part.start, part.stop)
            self._on_write(keys.keys)
            its_changed, its_failed = await self._write_slice(keys, batched, single)
            changed += its_changed
            failed |= its_failed
            if its_failed and (error := error_of_next_slices(its_failed.values())):
                failed |= dict.fromkeys(columns.keys[part.stop :], error)
                break
        raise_failed(failed, len(failed), count, "keys")
        return changed

    async def _write_slice(
        self,
        columns: Columns[K],
        batched: Callable[[Columns[K], int, int], SetMany | DeleteMany],
        single: Callable[[K, bytes, int, int], Set | Modify],
    ) -> tuple[int, dict[Key, CacheError]]:
        """Write the keys in batches, then retry each failed key.

        Returns:
            (number of changed keys, error of each key that has failed for good).
        """
        if self._router.pacer.must_wait():
            await self._router.pacer.wait()
        operations, deadline = self._router.operations, self._router.deadline()
        first = operations.begin(len(columns.keys))
        try:
            changed, left = await self._send(columns, batched, first)
            if not left:
                return changed, {}
            calls = await self._retry(columns, left, single, deadline)
        finally:
            operations.end(first)
        failed = {call.key: call.outcome for call in calls if isinstance(call.outcome, CacheError)}
        return changed + sum(call.outcome != Value(None) for call in calls), failed

    async def _send(
        self,
        columns: Columns[K],
        request: Callable[[Columns[K], int, int], SetMany | DeleteMany],
        first: int,
    ) -> tuple[int, dict[K, tuple[int, int]]]:
        """Send the batches with ids from `first` on.

        Returns:
            (number of changed keys, outcome code and id of each failed key).
        """
        finished_below = self._router.operations.lowest()
        batches, requests = self._by_owner(columns), []
        for member, batch in batches:
            requests.append((member, request(batch, first, finished_below)))
            first += len(batch.keys)
        replies = await self._router.to_members(requests, share=BATCH_SHARE)
        changed = 0
        left: dict[K, tuple[int, int]] = {}
        for (_, batch), (_, sent), reply in zip(batches, requests, replies, strict=True):
            if isinstance(reply, CacheError):
                was_sent = isinstance(reply, IndeterminateError)
                code = -CODE_INDETERMINATE if was_sent else -CODE_UNAVAILABLE
                codes = [code] * len(batch.keys)
            else:
                assert isinstance(reply, Outcomes)
                codes = reply.codes
            changed += codes.count(1)
            if len(codes) != len(batch.keys):
                raise RemoteProtocolError("a write got an unexpected response")
            if min(codes) < 0:
                numbered = enumerate(zip(batch.keys, codes, strict=True), sent.operation)
                left |= {key: (code, number) for number, (key, code) in numbered if code < 0}
        return changed, left

    async def _retry(
        self,
        columns: Columns[K],
        left: Mapping[K, tuple[int, int]],
        request: Callable[[K, bytes, int, int], Set | Modify],
        deadline: float,
    ) -> list[KeyCall]:
        """Retry each failed key until `deadline`; return their calls, each with its outcome."""
        places, delivery, calls = columns.places(), Delivery(self._router), []
        for key, (code, operation) in left.items():
            call = KeyCall(key, request(key, *places[key], operation))
            call.may_be_applied = code == -CODE_INDETERMINATE
            calls.append(call)
        delivery.report_writes(calls)
        try:
            await delivery.retry(calls, deadline)
        finally:
            delivery.report_writes(calls)
        return calls

    def _by_owner(self, columns: Columns[K]) -> list[tuple[MemberId | None, Columns[K]]]:
        limit = self._router.config.limits.batch_keys_max
        return columns.by_owner(self._router.owners, limit)
