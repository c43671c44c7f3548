"""A read from a sibling's shared memory gives what a request to the owner would give."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from typing import Any, Final

import pytest

from cache import cached
from cache.cluster import GossipConfig, LimitsConfig, MapPolicy, NearCache, StoreConfig
from cache.cluster.ids import MemberId
from cache.cluster.maps import DistributedMap
from cache.cluster.membership.members import MemberState
from cache.cluster.monitoring.meter import SAMPLE_EVERY
from cache.cluster.shared_reads.cells import LEASE, TERM_BITS, name_prefix
from cache.cluster.shared_reads.messages import TOKEN_BYTES, ShareMemory
from cache.cluster.shared_reads.owner import PUBLISHED_MAX
from cache.cluster.transport.rpc import Peer
from cache.errors import ClosedError, NoQuorumError, UnavailableError
from cache.testing import TestCluster
from cache.testing.running import run_cluster
from cache.testing.sim.memory import SimMemory
from cache.testing.store import RecordingStore
from tests.integration.inside import forbid_tunnels, node_of, run_on

KEY: Final = "ada"
SMALL: Final = LimitsConfig(shared_bytes_max=65_536)

pytestmark = pytest.mark.sim


class Siblings:
    """The owner of the key, its backup, and a reader that has neither role."""

    def __init__(self, cluster: TestCluster) -> None:
        self.cluster = cluster
        node = node_of(cluster, 0)
        self.partition = node.map("users").partition_of(KEY)
        index_of = {member.id: member.index for member in cluster.members}
        holders = node.partition_table().rows[self.partition].replicas
        self.owner, self.backup = (index_of.pop(holder) for holder in holders)
        (self.reader,) = index_of.values()
        self.node = node_of(cluster, self.reader)
        self.users: DistributedMap[Any] = self.node.map("users")
        self.writer = cluster.member(self.backup).map("users")

    async def do(self, call: Callable[[], Any]) -> Any:  # Any: whatever it gives
        return await run_on(self.cluster, self.reader, call)

    async def get(self) -> Any:  # Any: a value
        return await self.do(lambda: self.users.get(KEY))

    def shared(self) -> Any:  # Any: a value, None for none
        """Return the value that any thread of the reader gets without a request."""
        return self.users.read_here(KEY, None)

    def batch(self, key: str) -> list[bytes] | None:
        """Return the encoded value that `get_many` takes from shared memory."""
        access = self.users._access
        return access.shared_values(access.owner_of(key), access.columns([key]))

    def reading(self, name: str) -> float:
        return self.node.stats().readings[name]

    async def share(self, value: object = 1, **options: Any) -> None:  # Any: those of `set`
        await self.writer.set(KEY, value, **options)
        await self.get()
        await self.cluster.sleep(0.2)
        await self.get()

    def cell(self) -> Callable[[], object]:
        """Return a read of the owner's cell by a sibling that never hears any news."""
        cells = self.node._services.shared_reader.cells[self.partition]
        assert cells is not None
        name = name_prefix("users") + b"s" + KEY.encode()
        assert cells.read(name)
        return lambda: cells.read(name)


def among_siblings(**config: Any) -> Callable[[Callable[..., Awaitable[None]]], Any]:
    """Run a test with three simulated siblings."""  # Any: fields of ClusterConfig

    def decorate(scenario: Callable[..., Awaitable[None]]) -> Callable[[], None]:
        @wraps(scenario)
        def test() -> None:
            settings = {"replica_count": 2, "partition_count": 8, "limits": SMALL, **config}
            run_cluster(lambda made: scenario(Siblings(made)), shares_memory=True, **settings)

        del test.__wrapped__  # Otherwise pytest takes the scenario's argument for a fixture.
        return test

    return decorate


@among_siblings()
async def test_every_kind_of_read_needs_no_request(team: Siblings) -> None:
    await team.share([1], ttl=60)
    users = team.users

    async def read() -> None:
        calls, hits = team.reading("rpc.calls"), users.stats().hits
        entry = await users.get_entry(KEY)
        assert entry is not None
        assert 59 < entry.ttl < 60
        assert [1] == entry.value == await users.get(KEY) == await users.get_or_set(KEY, list)
        assert {KEY: [1]} == await users.get_many([KEY])
        assert await users.exists(KEY)
        assert (calls, hits + 4) == (team.reading("rpc.calls"), users.stats().hits)
        assert 5 == team.reading("shared.hits")
        assert await users.compare_and_set(KEY, [1], [1])
        later = await users.get_entry(KEY)
        assert later is not None
        assert later.version != entry.version

    await team.do(read)


@among_siblings()
async def test_batches_and_decorated_calls_are_published(team: Siblings) -> None:
    await team.share()
    items = {f"k{number}": number for number in range(30)}

    @cached(team.users)
    async def square(number: int) -> int:
        return number * number

    async def hits_of_reading() -> float:
        before = team.reading("shared.hits")
        assert items == await team.users.get_many(items)
        middle = team.reading("shared.hits")
        assert [n * n for n in range(10)] == [await square(n) for n in range(10)]
        return min(middle - before, team.reading("shared.hits") - middle)

    await team.do(lambda: team.users.set_many(items))
    assert [False, False, True] == [await team.do(hits_of_reading) > 0 for _ in range(3)]


@among_siblings()
async def test_a_large_batch_is_published_in_steps(team: Siblings) -> None:
    await team.share()
    owner = team.users.owner_of(KEY)
    keys = [key for key in range(400) if team.users.owner_of(key) == owner][: 2 * PUBLISHED_MAX]
    await team.do(lambda: team.users.set_many(dict.fromkeys(keys, 0)))

    hits = []
    for _ in range(3):
        await team.do(lambda: team.users.get_many(keys))
        hits.append(team.reading("shared.hits"))

    assert [0, 0, 2 * PUBLISHED_MAX] == hits


@among_siblings()
async def test_a_batch_that_is_cheaper_as_a_request_uses_no_cells(team: Siblings) -> None:
    await team.share()
    owner = team.users.owner_of(KEY)
    keys = [key for key in range(400) if team.users.owner_of(key) == owner][:3]
    await team.do(lambda: team.users.set_many(dict.fromkeys(keys, 0)))

    hits = []
    with pytest.MonkeyPatch.context() as patch:
        for module in ("routing.access", "shared_reads.owner"):
            patch.setattr(f"cache.cluster.{module}.BATCH_KEYS_MAX", 2)
        for batch in (keys, keys[:2], keys[2:], keys, keys[:2]):
            assert dict.fromkeys(batch, 0) == await team.do(partial(team.users.get_many, batch))
            hits.append(team.reading("shared.hits"))

    assert [0, 0, 0, 0, 2] == hits


@among_siblings()
async def test_a_batch_sees_all_of_an_atomic_write_or_nothing(team: Siblings) -> None:
    """One request reads an owner's keys at one instant, so `MGET` never shows half a transaction."""
    await team.share()
    users = team.users
    other = next(k for k in map(str, range(99)) if users.partition_of(k) == team.partition)
    await team.do(lambda: users.set(other, 1))
    team.cluster.link(team.reader, team.owner, latency=0.1)

    async with asyncio.TaskGroup() as group:
        read = group.create_task(team.do(lambda: users.get_many([KEY, other, "absent"])))
        await team.cluster.sleep(0.01)
        await team.writer.set_many({KEY: 2, other: 2})

    assert {KEY: 2, other: 2} == read.result()


@among_siblings()
async def test_every_change_withdraws_the_entry(team: Siblings) -> None:
    users = team.users
    changes: list[Callable[[], Any]] = [
        lambda: users.set(KEY, 2),
        lambda: users.set_many({KEY: 2, "other": 3}),
        lambda: users.incr(KEY),
        lambda: users.touch(KEY, 5),
        lambda: users.delete(KEY),
        lambda: users.invalidate_tags("t"),
        users.clear,
        lambda: team.cluster.sleep(1),
    ]
    for change in changes:
        await team.share(ttl=1, tags=["t"])
        assert 1 == team.shared()

        await team.do(change)

        assert team.shared() is None


@among_siblings(maps={"users": MapPolicy(max_entries=8)})
async def test_an_evicted_entry_is_withdrawn(team: Siblings) -> None:
    await team.share()
    assert 1 == team.shared()

    for number in range(60):
        await team.writer.set(f"k{number}", 0)

    assert await team.get() is None


@among_siblings()
async def test_a_pipeline_reads_its_own_write(team: Siblings) -> None:
    await team.share()

    async def write_and_read() -> object:
        async with team.users.pipeline() as batch:
            batch.set(KEY, 2)
            value, entry = batch.get(KEY), batch.exists(KEY)
        return value.result(), entry.result()

    assert (2, True) == await team.do(write_and_read)


@among_siblings()
async def test_an_unconfirmed_write_is_not_published(team: Siblings) -> None:
    await team.share()
    cluster = team.cluster
    forbid_tunnels(cluster)
    cluster.link(team.backup, team.owner, latency=0.1)

    async with asyncio.TaskGroup() as group:
        write = group.create_task(cluster.member(team.owner).map("users").set(KEY, 2))
        await cluster.sleep(0.01)
        read = group.create_task(team.get())
        await cluster.sleep(0.05)
        assert (False, None) == (write.done(), team.shared())

    assert 2 == read.result()


@among_siblings()
async def test_the_cells_of_a_killed_owner_end_at_once(team: Siblings) -> None:
    await team.share()
    cell = team.cell()

    await team.cluster.kill(team.owner)

    assert cell() is None
    await team.cluster.wait_for_convergence()
    assert 1 == team.reading("shared.owners")


@among_siblings()
async def test_the_cells_of_a_replaced_owner_never_return(team: Siblings) -> None:
    await team.share()
    cluster, cell = team.cluster, team.cell()

    await cluster.pause(team.owner)
    await cluster.sleep(1.0)
    assert cell() is None
    while team.users.owner_of(KEY) == cluster.member(team.owner).id:
        await cluster.sleep(0.1)
    await team.writer.set(KEY, 2)
    await cluster.resume(team.owner)

    for _ in range(200):
        assert cell() is None
        await cluster.sleep(0.01)


@among_siblings()
async def test_a_reader_skips_a_suspect_and_follows_the_table(team: Siblings) -> None:
    await team.share()
    cluster, cells = team.cluster, team.node._services.shared_reader.cells
    owner = cluster.member(team.owner).id

    await cluster.pause(team.owner)
    while all(one.state is MemberState.ALIVE for one in team.node.members()):
        await cluster.sleep(0.05)
    assert (owner, None) == (team.users.owner_of(KEY), cells[team.partition])

    await cluster.kill(team.owner)
    await cluster.wait_for_convergence()
    owners = team.node.partition_table().owners
    assert [one != team.node.id for one in owners] == [one is not None for one in cells]


@among_siblings(gossip=GossipConfig(probe_interval=0.1, probe_timeout=0.04))
async def test_quick_probes_replace_no_owner_before_its_lease_ends(team: Siblings) -> None:
    """A reader with a blocked event loop misses the suspicion, and relies on the lease alone."""
    await team.share()
    cell, owner = team.cell(), node_of(team.cluster, team.owner)._services.replication
    await team.cluster.pause(team.owner)

    await team.writer.set(KEY, 2)

    assert (None, True) == (cell(), owner.clock.monotonic() > owner.validity.until)


@among_siblings()
async def test_a_paused_owner_that_stays_the_owner_is_read_again(team: Siblings) -> None:
    await team.share()
    await team.cluster.pause(team.owner)
    await team.cluster.sleep(1.1)

    await team.cluster.resume(team.owner)
    await team.cluster.sleep(2.0)

    assert 1 == team.shared()


@among_siblings()
async def test_a_handover_withdraws_the_entries_before_the_next_owner_serves(
    team: Siblings,
) -> None:
    await team.share()
    cell, owner = team.cell(), node_of(team.cluster, team.owner)._services

    released = await run_on(
        team.cluster, team.owner, lambda: owner.handover.release([team.partition])
    )

    assert ([team.partition], None) == (released, cell())


@among_siblings(member_quorum=2)
async def test_a_reader_below_the_quorum_reads_nothing(team: Siblings) -> None:
    await team.share()

    team.cluster.isolate(team.reader)
    while len(team.node.members()) > 1:
        await team.cluster.sleep(0.1)

    assert team.shared() is None
    with pytest.raises(NoQuorumError):
        await team.get()


@among_siblings(member_quorum=3)
async def test_the_loss_of_the_quorum_ends_reads_from_a_live_owner(team: Siblings) -> None:
    await team.share()
    cell = team.cell()

    await team.cluster.kill(team.backup)
    await team.cluster.sleep(2.0)

    assert (None, None) == (cell(), team.node._services.shared_reader.cells[team.partition])


@among_siblings()
async def test_a_reader_that_blocks_its_loop_goes_back_to_requests(team: Siblings) -> None:
    """A hit does not yield. A loop that polls a key would otherwise starve its member permanently."""
    await team.share()
    assert 1 == team.shared()

    await team.cluster.pause(team.reader)
    await team.cluster.sleep(1.1)

    assert (None, None) == (team.shared(), team.batch(KEY))


@among_siblings()
async def test_a_closed_reader_reads_nothing(team: Siblings) -> None:
    await team.share()

    await team.do(team.node.abort)

    with pytest.raises(ClosedError):
        await team.get()


@among_siblings()
async def test_an_owner_whose_tasks_are_cancelled_ends_its_cells(team: Siblings) -> None:
    """`asyncio.run` does that to a node that nobody has closed, and its sockets close later."""
    await team.share()
    cell = team.cell()

    await run_on(team.cluster, team.owner, node_of(team.cluster, team.owner)._scope.close)

    assert cell() is None


@among_siblings()
async def test_hot_keys_include_reads_of_shared_memory(team: Siblings) -> None:
    await team.share()
    meter = team.node._services.monitoring.meter
    await team.do(meter.start)

    for _ in range(3 * SAMPLE_EVERY):
        team.shared()

    recent = await team.do(meter.recent)
    assert [("users", b"sada", 3 * SAMPLE_EVERY)] == recent["hot"]
    assert 3 * SAMPLE_EVERY == recent["maps"]["users"]["asked"]


@pytest.mark.parametrize(
    "config",
    [
        {"maps": {"users": MapPolicy(max_idle=60)}},
        {"maps": {"users": MapPolicy(max_entries=100, eviction="lru")}},
        {"read_quorum": 2},
        {"limits": LimitsConfig(shared_bytes_max=1)},
    ],
    ids=["max_idle", "lru", "read_quorum", "off"],
)
def test_reads_that_the_owner_must_see_use_messages(config: dict[str, Any]) -> None:
    async def scenario(team: Siblings) -> None:
        await team.share()

        assert (None, 1) == (team.shared(), await team.get())

    among_siblings(**config)(scenario)()


def test_reads_use_messages_while_the_system_has_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError("no memory")

    async def scenario(team: Siblings) -> None:
        await team.share()
        assert (None, 1) == (team.shared(), await team.get())
        assert team.reading("shared.failures")

        monkeypatch.undo()
        await team.cluster.sleep(1.0)
        await team.share()
        assert 1 == team.shared()

    monkeypatch.setattr(SimMemory, "create", refuse)
    among_siblings()(scenario)()


@among_siblings(stores={"users": StoreConfig(store=RecordingStore(), read=False)})
async def test_an_owner_publishes_no_entry_of_a_map_with_a_store(team: Siblings) -> None:
    """The owner checks this itself, because a reader may lack the store's settings."""
    await team.do(lambda: team.node.map("plain").get_many(range(20)))  # It requests the memory.
    await team.share()

    owner = node_of(team.cluster, team.owner)
    assert (2, 0) == (team.reading("shared.owners"), owner.stats().readings["shared.published"])


@among_siblings()
async def test_an_owner_shares_no_memory_with_a_caller_outside_its_table(team: Siblings) -> None:
    shared = node_of(team.cluster, team.owner)._services.map_owner.shared
    request, stranger = ShareMemory(bytes(TOKEN_BYTES)), Peer(MemberId("stranger"), None)

    with pytest.raises(UnavailableError, match="shares no memory"):
        await run_on(team.cluster, team.owner, lambda: shared._on_share(request, stranger))


@among_siblings()
async def test_a_handle_with_a_near_cache_reads_no_shared_memory(team: Siblings) -> None:
    await team.share()
    near = await team.do(lambda: team.node.map("users", near_cache=NearCache()))

    assert (1, 0) == (await team.do(lambda: near.get(KEY)), team.reading("shared.hits"))


@among_siblings()
async def test_a_stopping_owner_ends_its_lease_first(team: Siblings) -> None:
    """The later steps of a stop may wait, so the memory does not depend on them."""
    await team.share()
    owner = node_of(team.cluster, team.owner)
    writer = owner._services.map_owner.shared._cells
    assert writer is not None

    await run_on(team.cluster, team.owner, owner._stop_services)

    assert 0 == writer._words[LEASE] >> TERM_BITS


@among_siblings()
async def test_an_owner_publishes_for_a_reader_that_was_out_of_its_table(team: Siblings) -> None:
    """The reader keeps the memory meanwhile, so it does not request it again."""
    await team.share()
    cluster, owner = team.cluster, node_of(team.cluster, team.owner)
    await cluster.pause(team.reader)
    while team.node.id in owner.partition_table().addresses:
        await cluster.sleep(0.1)
    await team.writer.get_many(range(20))  # The backup requests the memory, too.
    await cluster.sleep(0.2)
    await cluster.resume(team.reader)
    await cluster.wait_for_convergence()

    key = next(key for key in range(99) if team.users.owner_of(key) == owner.id)
    await team.writer.set(key, 1)
    await team.do(lambda: team.users.get(key))

    assert 1 == team.users.read_here(key, None)


@among_siblings()
async def test_a_negative_max_staleness_raises_wherever_the_key_is(team: Siblings) -> None:
    await team.share()

    for index in (team.reader, team.owner, team.backup):
        read = partial(node_of(team.cluster, index).map("users").get, KEY, max_staleness=-1)
        with pytest.raises(ValueError, match="max_staleness"):
            await run_on(team.cluster, index, read)
