"""A removal that finds nothing is acknowledged only when the backups have lost the value, too."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import pytest

from cache.cluster import DistributedMap, LimitsConfig, MapPolicy, MutableEntry, StoreConfig
from cache.codec import encode_key
from cache.errors import IndeterminateError, UnavailableError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of, replicas_of_first, run_on

pytestmark = pytest.mark.sim

KEY: Final = "ada"
IDLE: Final = 2.0
LIMIT_BYTES: Final = 1 << 20
LATENCY: Final = 0.02

Users = DistributedMap[str]


async def delete_in_pipeline(users: Users) -> None:
    async with users.pipeline() as pipeline:
        pipeline.delete(KEY)


def delete_last(*entries: MutableEntry) -> None:
    entries[-1].delete()


def delete_present(entry: MutableEntry) -> None:
    if entry.exists:
        entry.delete()


REMOVALS: Final[dict[str, Callable[[Users], Awaitable[object]]]] = {
    "delete": lambda users: users.delete(KEY),
    "pop": lambda users: users.pop(KEY),
    "delete_many": lambda users: users.delete_many([KEY]),
    "pipeline": delete_in_pipeline,
    "processor": lambda users: users.execute(KEY, "delete_last"),
    "conditional": lambda users: users.execute(KEY, "delete_present"),
    "transaction": lambda users: users._execute_together(["other", KEY], "delete_last"),
    "clear": lambda users: users.clear(),
    "invalidate_tags": lambda users: users.invalidate_tags("admins"),
}

CASES: Final = [
    *((name, False) for name in REMOVALS),
    *((name, True) for name in REMOVALS if name != "transaction"),
]
"""Each removal, and whether the map writes through. A map with a store has no transactions."""


def stores(*, is_through: bool) -> dict[str, StoreConfig]:
    through = StoreConfig(store=RecordingStore(), read=False, write="through")
    return {"users": through} if is_through else {}


async def stored(cluster: TestCluster) -> tuple[int, Users]:
    """Store the key and delay the link to its backup. Return the owner and its map."""
    owner = await cluster.owner_of(0)
    node = node_of(cluster, owner)
    node.register_processor("delete_last", delete_last)
    node.register_processor("delete_present", delete_present)
    users: Users = node.map("users")
    await run_on(cluster, owner, lambda: users.set(KEY, "old", tags=["admins"]))
    cluster.link(owner, 1 - owner, latency=LATENCY)
    return owner, users


def value_on(cluster: TestCluster, index: int) -> bytes | None:
    """Return the key's value in the replica of a member, or None if it is idle there."""
    replication = node_of(cluster, index)._services.replication
    return replication.replicas[0].peek("users", encode_key(KEY), replication.clock.monotonic())


@pytest.mark.parametrize("is_swept", [False, True])
@pytest.mark.parametrize(("name", "is_through"), CASES)
def test_the_removal_of_an_idle_key_reaches_the_backup(
    name: str, is_through: bool, is_swept: bool
) -> None:
    """The next owner would count the entry as just used."""

    async def scenario(cluster: TestCluster) -> None:
        owner, users = await stored(cluster)
        replica = node_of(cluster, owner)._services.replication.replicas[0]
        while value_on(cluster, owner) or (is_swept and replica.value_count):
            await cluster.sleep(LATENCY / 4)
        assert value_on(cluster, 1 - owner)

        await run_on(cluster, owner, lambda: REMOVALS[name](users))

        assert None is value_on(cluster, 1 - owner)

    maps = {"users": MapPolicy(max_idle=IDLE)}
    run_cluster(
        scenario, size=2, partition_count=1, maps=maps, stores=stores(is_through=is_through)
    )


@pytest.mark.parametrize(("name", "is_through"), CASES)
def test_the_removal_of_an_evicted_key_waits_for_the_eviction(name: str, is_through: bool) -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, users = await stored(cluster)
        files = node_of(cluster, owner).map("files")
        evicting = asyncio.ensure_future(
            run_on(cluster, owner, lambda: files.set("large", bytes(LIMIT_BYTES)))
        )
        await cluster.sleep(LATENCY / 4)
        assert value_on(cluster, 1 - owner)
        assert not value_on(cluster, owner)

        await run_on(cluster, owner, lambda: REMOVALS[name](users))

        assert None is value_on(cluster, 1 - owner)
        await evicting

    limits = LimitsConfig(memory_bytes_max=LIMIT_BYTES)
    run_cluster(
        scenario, size=2, partition_count=1, limits=limits, stores=stores(is_through=is_through)
    )


@pytest.mark.parametrize("first", ["delete", "invalidate_tags"])
def test_a_clear_that_writes_through_waits_for_an_earlier_removal(first: str) -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, users = await stored(cluster)
        removing = asyncio.ensure_future(run_on(cluster, owner, lambda: REMOVALS[first](users)))
        while value_on(cluster, owner):
            await cluster.sleep(LATENCY / 4)
        assert value_on(cluster, 1 - owner)

        await run_on(cluster, owner, users.clear)

        assert None is value_on(cluster, 1 - owner)
        await removing

    run_cluster(scenario, size=2, partition_count=1, stores=stores(is_through=True))


@pytest.mark.parametrize(("name", "is_through"), CASES)
def test_a_removal_that_follows_a_timeout_waits_for_the_backup(name: str, is_through: bool) -> None:
    """The first call removes the key on the owner only, so the second one finds nothing there."""

    async def scenario(cluster: TestCluster) -> None:
        owner, users = await stored(cluster)
        cluster.cut(owner, 1 - owner)
        for error in (IndeterminateError, UnavailableError):
            with pytest.raises(error):
                await run_on(cluster, owner, lambda: REMOVALS[name](users))
            await cluster.sleep(LATENCY)
        assert value_on(cluster, 1 - owner)

        cluster.heal()
        await cluster.sleep(2.0)

        await run_on(cluster, owner, lambda: REMOVALS[name](users))
        assert None is value_on(cluster, 1 - owner)

    run_cluster(
        scenario,
        size=2,
        partition_count=1,
        operation_timeout=0.25,
        stores=stores(is_through=is_through),
    )


@pytest.mark.parametrize(("name", "is_through"), CASES)
def test_the_removal_of_a_key_whose_eviction_timed_out_waits_for_the_backup(
    name: str, is_through: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, users = await stored(cluster)
        files = node_of(cluster, owner).map("files")
        cluster.cut(owner, 1 - owner)
        with pytest.raises(IndeterminateError):
            await run_on(cluster, owner, lambda: files.set("large", bytes(LIMIT_BYTES)))
        await cluster.sleep(LATENCY)
        assert not value_on(cluster, owner)

        with pytest.raises(UnavailableError):
            await run_on(cluster, owner, lambda: REMOVALS[name](users))
        assert value_on(cluster, 1 - owner)
        cluster.heal()
        await cluster.sleep(2.0)

        await run_on(cluster, owner, lambda: REMOVALS[name](users))
        assert None is value_on(cluster, 1 - owner)

    run_cluster(
        scenario,
        size=2,
        partition_count=1,
        operation_timeout=0.25,
        limits=LimitsConfig(memory_bytes_max=LIMIT_BYTES),
        stores=stores(is_through=is_through),
    )


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("name", "is_through"),
    [("clear", False), ("clear", True), ("invalidate_tags", False), ("transaction", False)],
)
def test_a_removal_of_other_keys_does_not_pass_a_lost_delete(
    name: str, is_through: bool, is_late: bool
) -> None:
    """The delete times out in a broken link. A tunnel then delivers only the removal."""
    timeout = 0.75

    def delete_all(*entries: MutableEntry) -> None:
        for entry in entries:
            delete_present(entry)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        node_of(cluster, owner).register_processor("delete_last", delete_all)
        users: Users = node_of(cluster, owner).map("users")
        await run_on(cluster, owner, lambda: users.set(KEY, "old", tags=["admins"]))
        await run_on(cluster, owner, lambda: users.set("other", "old", tags=["admins"]))
        await cluster.sleep(1.0)
        cluster.cut(owner, backup)
        deleting = asyncio.ensure_future(run_on(cluster, owner, lambda: users.delete(KEY)))
        await cluster.sleep(timeout + (LATENCY if is_late else -LATENCY))

        with suppress(IndeterminateError, UnavailableError):
            await run_on(cluster, owner, lambda: REMOVALS[name](users))
            assert None is value_on(cluster, backup)

        with pytest.raises(IndeterminateError):
            await deleting

    run_cluster(
        scenario,
        size=3,
        seed=1,
        partition_count=1,
        operation_timeout=timeout,
        stores=stores(is_through=is_through),
    )


@pytest.mark.parametrize("name", ["clear", "invalidate_tags"])
def test_a_removal_waits_for_every_pending_eviction(name: str) -> None:
    """The first eviction times out in a broken link. A tunnel then delivers only the second."""
    timeout = 0.75

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users: Users = node_of(cluster, owner).map("users")
        files = node_of(cluster, owner).map("files")
        await run_on(cluster, owner, lambda: users.set(KEY, "old", tags=["admins"]))
        await cluster.sleep(1.0)
        cluster.cut(owner, backup)
        writes: list[asyncio.Future[object]] = []

        async def start(write: Callable[[], Awaitable[object]], pause: float) -> None:
            writes.append(asyncio.ensure_future(run_on(cluster, owner, write)))
            await cluster.sleep(pause)

        await start(lambda: files.set("first", bytes(LIMIT_BYTES)), timeout - 3 * LATENCY)
        await start(lambda: users.set("other", "old"), LATENCY)
        await start(lambda: files.set("second", bytes(LIMIT_BYTES)), LATENCY)
        assert not value_on(cluster, owner)

        with suppress(IndeterminateError, UnavailableError):
            await run_on(cluster, owner, lambda: REMOVALS[name](users))
            assert None is value_on(cluster, backup)

        first, *_ = await asyncio.gather(*writes, return_exceptions=True)
        assert isinstance(first, IndeterminateError)

    run_cluster(
        scenario,
        size=3,
        seed=1,
        partition_count=1,
        operation_timeout=timeout,
        limits=LimitsConfig(memory_bytes_max=LIMIT_BYTES),
    )


EXPIRIES: Final[dict[str, Callable[[Users], Awaitable[object]]]] = {
    "invalidate": lambda users: users._invalidate_cached(KEY),
    "touch": lambda users: users.touch(KEY, LATENCY / 100),
}
"""Calls that remove a key from a map with a store, and keep its row."""


@pytest.mark.parametrize("second", EXPIRIES)
@pytest.mark.parametrize("first", EXPIRIES)
def test_the_removal_of_a_key_that_another_call_has_expired_waits_for_the_backup(
    first: str, second: str
) -> None:
    """The first call may time out, and the backup would serve the value after the owner's death."""

    async def scenario(cluster: TestCluster) -> None:
        owner, users = await stored(cluster)
        expiring = asyncio.ensure_future(run_on(cluster, owner, lambda: EXPIRIES[first](users)))
        await cluster.sleep(LATENCY / 4)
        assert value_on(cluster, 1 - owner)
        assert not value_on(cluster, owner)

        await run_on(cluster, owner, lambda: EXPIRIES[second](users))

        assert None is value_on(cluster, 1 - owner)
        await expiring

    run_cluster(scenario, size=2, partition_count=1, stores=stores(is_through=True))


@pytest.mark.parametrize(("call", "value"), [("delete", None), ("pop", 1)])
def test_only_a_delete_removes_a_key_that_the_other_side_of_a_split_has(
    call: str, value: int | None
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        alone = ({0, 1, 2} - {*replicas_of_first(cluster)}).pop()
        users = cluster.member(alone).map("users")
        await users.set(KEY, 1)
        cluster.isolate(alone)
        await cluster.sleep(20.0)

        assert not await getattr(users, call)(KEY)
        cluster.heal()
        await cluster.wait_for_convergence()

        assert value == await users.get(KEY)

    run_cluster(scenario, size=3, partition_count=1)
