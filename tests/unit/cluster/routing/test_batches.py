"""Keys that a batch left undone are retried. A possibly applied write never counts as rejected."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest

from cache.cluster.maps.messages import Many, Outcomes, Value
from cache.cluster.replication.operations import OperationIds
from cache.cluster.routing.batches import Batches
from cache.cluster.routing.columns import Columns
from cache.cluster.routing.pacing import Pacer
from cache.cluster.routing.router import Router
from cache.cluster.wire.messages import CODE_INDETERMINATE, CODE_NOT_OWNER
from cache.cluster.wire.registry import Reply
from cache.errors import (
    BatchError,
    CacheError,
    IndeterminateError,
    NoQuorumError,
    OperationTimeoutError,
    StoreError,
    UnavailableError,
)

COLUMNS = Columns(["a", "b"], [b"sa", b"sb"], [0, 0])
ENCODED = {"a": b"\x00a", "b": b"\x00b"}


class Owner:
    """The member that owns every key; answers one batch, and then keys one by one."""

    def __init__(self, reply: Reply | CacheError, *alone: Reply | CacheError) -> None:
        self.config = SimpleNamespace(limits=SimpleNamespace(batch_keys_max=100))
        self.on_write = None
        self.owners = ("ann#1",)
        self.operations = OperationIds(Random(1))
        self.pacer = Pacer()
        self.asked: list[Any] = []  # Any: map requests
        self._reply = reply
        self._alone = list(alone)

    def deadline(self) -> float:
        return 5.0

    async def to_members(self, requests: Any, *, share: float) -> list[Reply | CacheError]:
        # Any: (member, request)
        ((_, self.sent),) = requests
        return [self._reply]

    async def call_owner(self, partition: int, request: Any, deadline: float) -> Reply:
        # Any: a map request
        self.asked.append(request)
        reply = self._alone.pop(0)
        if isinstance(reply, CacheError):
            raise reply
        return reply


def batches(owner: Owner) -> Batches:
    return Batches("users", cast(Router, owner))


async def test_what_the_batch_did_is_not_done_again() -> None:
    """One had an effect, one was absent."""
    owner = Owner(Outcomes([1, 0]))

    assert await batches(owner).delete(COLUMNS) == 1
    assert owner.asked == []


@pytest.mark.parametrize("batch", [UnavailableError("not sent"), OperationTimeoutError("sent")])
async def test_a_key_is_done_alone_by_the_id_it_had_in_the_batch(batch: CacheError) -> None:
    """So that an effect the batch had after all is found again, and counted."""
    owner = Owner(batch, Value(b"\x01"), Value(None))

    assert await batches(owner).delete(COLUMNS) == 1
    first = owner.sent.operation
    assert [first, first + 1] == [asked.operation for asked in owner.asked]
    assert {} == owner.operations.under_way


async def test_what_the_batch_did_not_is_done_alone() -> None:
    """Only those keys."""
    owner = Owner(Outcomes([1, -CODE_NOT_OWNER]), Value(b"\x01"))

    assert await batches(owner).delete(COLUMNS) == 2
    assert [b"sb"] == [asked.key for asked in owner.asked]


@pytest.mark.parametrize("batch", [UnavailableError("no"), Outcomes([-CODE_NOT_OWNER] * 2)])
async def test_a_refusal_of_all_stays_one(batch: Reply | CacheError) -> None:
    """It is safe to try again."""
    owner = Owner(batch, NoQuorumError("too few"), NoQuorumError("too few"))

    with pytest.raises(NoQuorumError, match="2 of 2 keys failed: 'a': too few; 'b': too few"):
        await batches(owner).set(COLUMNS, ENCODED, -1.0)


async def test_a_batch_that_is_half_done_says_which_half() -> None:
    """And of each key whether it may have been applied."""
    owner = Owner(Outcomes([-CODE_NOT_OWNER, 1]), NoQuorumError("too few"))

    with pytest.raises(BatchError, match="1 of 2 keys failed: 'a': too few") as caught:
        await batches(owner).set(COLUMNS, ENCODED, -1.0)
    assert list(caught.value.failed) == ["a"]
    assert isinstance(caught.value.failed["a"], NoQuorumError)


@pytest.mark.parametrize(
    "batch", [OperationTimeoutError("sent"), Outcomes([-CODE_INDETERMINATE] * 2)]
)
async def test_a_refusal_after_a_batch_that_may_have_been_applied_says_so(
    batch: Reply | CacheError,
) -> None:
    """Invariant 5: a definite failure is never visible later."""
    owner = Owner(batch, NoQuorumError("too few"), NoQuorumError("too few"))

    with pytest.raises(BatchError, match="not confirmed; then: too few") as caught:
        await batches(owner).set(COLUMNS, ENCODED, -1.0)
    assert all(type(e) is IndeterminateError for e in caught.value.failed.values())


@pytest.mark.parametrize("count", [1, 2, 3])
async def test_a_reply_of_any_length_pairs_each_key_with_its_own_value(count: int) -> None:
    values: list[bytes | None] = [b"\x00a", None, b"\x00c"]

    fetched = await batches(Owner(Many(values[:count]))).get(COLUMNS, 1.0)

    assert (COLUMNS.keys[:count], values[: min(count, 2)]) == fetched


class SlicedOwner(Owner):
    """Leaves the one key of each batch to a retry."""

    def __init__(self, *alone: Reply | CacheError) -> None:
        super().__init__(Outcomes([-CODE_NOT_OWNER]), *alone)


async def test_a_later_slice_does_not_hide_the_error_of_an_earlier_one() -> None:
    owner = SlicedOwner(StoreError("a is invalid"), Value(b""))

    with patch("cache.cluster.routing.slices.SLICE_SIZE", 1), pytest.raises(BatchError) as raised:
        await batches(owner).set(COLUMNS, ENCODED, 1.0)

    assert (["a"], 2) == (list(raised.value.failed), len(owner.asked))


async def test_no_slice_follows_the_loss_of_the_quorum() -> None:
    owner = SlicedOwner(NoQuorumError("too few"), Value(b""))

    with patch("cache.cluster.routing.slices.SLICE_SIZE", 1), pytest.raises(NoQuorumError):
        await batches(owner).set(COLUMNS, ENCODED, 1.0)

    assert 1 == len(owner.asked)
