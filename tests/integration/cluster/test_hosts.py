"""Several hosts with several worker processes each are one cluster, whatever happens to processes and hosts.

`Team` has hosts that are addresses of this machine with a folder each. The last tests have real networks.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pytest

import cache
from cache.cluster import ClusterConfig, Node, Siblings, siblings_config
from cache.cluster.client.client import member_at
from cache.cluster.ids import PROCESS_TAG, Address
from cache.errors import CacheError, UnavailableError
from cache.testing import TestCluster, cluster_test
from cache.testing.worlds.lan import Lan, why_unavailable
from tests.docs.documented import ROOT
from tests.fake_dns import fake_dns
from tests.integration.cluster.test_siblings import Worker, all_do, workers
from tests.integration.waiting import eventually
from tests.ports import free_port, free_ports, host_address

SECRET: Final = "a shared secret"
WORKERS: Final = 2
"""On each host."""

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(
        sys.platform != "linux", reason="only Linux has 127.0.0.2 without setting it up"
    ),
]


@dataclass
class Host:
    """One host's processes, and how they are started."""

    workers: list[Worker]
    settings: dict[str, Any]  # Any: arguments of `sibling_process`
    command: str = "start"

    async def start(self, *some: Worker) -> None:
        """Start the cache in all of its workers, or in some."""
        await all_do([*some] or self.workers, self.command, **self.settings)

    async def stand_in(self) -> Worker:
        """Return the worker that runs the host member, as soon as there is one."""
        found: list[Worker] = []

        async def is_there() -> bool:
            answers = await all_do(self.workers, "stands_for_host")
            found[:] = [one for one, does in zip(self.workers, answers, strict=True) if does]
            return bool(found)

        await eventually(is_there, within=20, what="a worker that stands for its host")
        [one] = found
        return one


@dataclass
class Team:
    """Several hosts."""

    hosts: list[Host] = field(default_factory=list)

    @property
    def workers(self) -> list[Worker]:
        return [worker for host in self.hosts for worker in host.workers]

    async def start(self) -> None:
        # The import takes longer than the start on a busy machine.
        await all_do(self.workers, "import_all")
        await asyncio.gather(*(host.start() for host in self.hosts))

    async def agree(self, hosts: int | None = None) -> None:
        """Wait until all name the same members: every worker, and one for each host."""
        count = len(self.workers) + (len(self.hosts) if hosts is None else hosts)

        async def are_agreed() -> bool:
            views = await all_do(self.workers, "members")
            return all(len(view) == count and view == views[0] for view in views)

        await eventually(are_agreed, within=40, what=f"{count} members that agree")

    async def locks(self) -> list[int]:
        """Take a lock on each host in turn; return the tokens."""
        return [await host.workers[0].do("lock") for host in self.hosts]


@pytest.fixture
def folder() -> Iterator[Path]:
    """A short path: that of a Unix socket has 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="pc") as made:
        yield Path(made)


@asynccontextmanager
async def team(folder: Path, count: int, **settings: Any) -> AsyncIterator[Team]:  # Any: fields
    """Run hosts of two workers each; none of them has started its cache yet."""
    port = free_port()
    peers = [f"127.0.0.{number}:{port}" for number in range(1, count + 1)]
    async with AsyncExitStack() as stack:
        made = Team()
        for number in range(1, count + 1):
            own = {
                "directory": str(folder / f"{number}"),
                "bind": f"127.0.0.{number}:0",
                "host": f"host{number}",
                "peers": peers,
                "secret": SECRET,
                **settings,
            }
            made.hosts.append(Host(await stack.enter_async_context(workers(WORKERS)), own))
        yield made


async def test_hosts_that_start_together_are_one_cluster_and_go_on_without_some_processes(
    folder: Path,
) -> None:
    """Half of all processes die, those with the hosts' ports among them: each host keeps its vote."""
    async with team(folder, 3) as hosts:
        await hosts.start()
        await hosts.agree()
        await hosts.workers[0].do("set", key="k", value=1)
        assert [1] * 6 == await all_do(hosts.workers, "get", key="k")
        tokens = await hosts.locks()

        for host in hosts.hosts:
            victim = await host.stand_in()
            host.workers.remove(victim)
            await victim.kill()

        for host in hosts.hosts:
            assert await host.stand_in() in host.workers
        await hosts.agree()
        tokens += await hosts.locks()
        assert sorted(set(tokens)) == tokens


async def test_a_host_that_returns_restores_the_member_quorum(folder: Path) -> None:
    """The quorum needs both of its members, so the host member must not wait for it before the worker."""
    async with team(folder, 3, member_quorum=4) as hosts:
        for host in hosts.hosts:
            del host.workers[1:]
        await hosts.start()
        await hosts.agree()
        returning, staying, lost = hosts.workers
        await staying.do("set", key="k", value=1)

        async def is_settled() -> bool:
            return all(await all_do(hosts.workers, "settled"))

        async def is_alone() -> bool:
            return len(await staying.do("members")) == 2

        await eventually(is_settled, within=20, what="two copies of everything")
        await returning.do("stop")
        await lost.kill()
        hosts.hosts.pop()
        await eventually(is_alone, within=40, what="one host below the quorum")

        await hosts.hosts[0].start()

        await hosts.agree()
        assert await returning.do("get", key="k") == 1


def log_of(host: Path) -> Path:
    """Return the folder of the host member."""
    [found] = host.glob("test.consistent/host-*")
    return found


async def test_a_restart_of_all_hosts_keeps_entries_and_fencing_tokens(folder: Path) -> None:
    """One host lost its log meanwhile."""
    async with team(folder, 3) as hosts:
        await hosts.start()
        await hosts.agree()
        tokens = await hosts.locks()

        async def has_two_copies() -> bool:
            return all(await all_do(hosts.workers, "settled"))

        await eventually(has_two_copies, within=20, what="two copies of everything")
        for number in range(20):
            await hosts.workers[number % 6].do("set", key=f"k{number}", value=number)

        await all_do(hosts.workers, "stop")
        shutil.rmtree(log_of(folder / "1"))
        await hosts.start()

        found = [
            await hosts.workers[number % 6].do("get", key=f"k{number}") for number in range(20)
        ]
        assert list(range(20)) == found
        await hosts.agree()
        tokens += await hosts.locks()
        assert sorted(set(tokens)) == tokens


def lone_worker(folder: Path, port: int) -> Node:
    """Return the only worker of one of two hosts."""
    return Node(
        siblings_config(
            "test",
            discovery=Siblings("test", folder),
            peers=(f"127.0.0.1:{port}", f"127.0.0.2:{port}"),
            secret=SECRET,
            join_timeout=0.5,
        )
    )


async def test_a_host_whose_own_member_was_drained_gets_another_one(folder: Path) -> None:
    """Its only worker runs it again: other hosts find this one at the same address as before."""
    async with lone_worker(folder, free_port()) as node:
        [before] = [one for one in node.members() if not one.holds_data]

        async with member_at(before.address, secret=SECRET) as operator:
            await operator.drain(timeout=20)

        async def is_back() -> bool:
            found = [one for one in node.members() if one.address == before.address]
            return bool(found) and found[0].id != before.id

        await eventually(is_back, within=20, what="the return of the host member")


async def test_siblings_need_not_reach_their_advertised_address(folder: Path) -> None:
    port = free_port()
    address = f"nat.test:{port}"
    config = lone_worker(folder, port).config.with_changes(peers=(address,), advertise=address)

    with fake_dns():
        async with Node(config) as first, Node(config) as second:
            assert [1, 2] == [await one.map("shop").incr("n") for one in (first, second)]

            route, stranger = first._finder.resolver.route, Address("nat.test:1")
            assert second.address.replace("nat.test", "127.0.0.1") == route(second.address)
            assert stranger == route(stranger)


async def test_a_port_that_another_program_has_is_a_warning(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Other hosts cannot find this one. Workers join them all the same, and take the port once it is free."""
    # The program hangs up. A silent one looks like a busy member, and fails the start.
    program = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with program:
        port = program.sockets[0].getsockname()[1]
        with pytest.raises(UnavailableError, match="no other program has that port"):
            await lone_worker(folder, port).start()
        other = lone_worker(folder, port).config.with_changes(
            bind=f"127.0.0.2:{port}", discovery=None, peers=()
        )
        async with Node(other), lone_worker(folder, port) as node, lone_worker(folder, port):

            def warnings() -> list[str]:
                return [one.getMessage() for one in caplog.records if "takeover.failed" in one.msg]

            async def are_warned() -> bool:
                return len(warnings()) == 2

            await eventually(are_warned, within=20, what="a warning of each worker")
            program.close()

            async def is_there() -> bool:
                return len(node.members()) == 4

            await eventually(is_there, within=20, what="the host member")

    assert 2 == len(warnings())
    assert all(f"worker or another program has 127.0.0.1:{port}" in text for text in warnings())


async def test_the_redis_port_is_taken_over_as_well(folder: Path) -> None:
    port = f"127.0.0.1:{free_port()}"
    async with team(folder, 1, resp_bind=port, resp_password="none") as hosts:
        [host] = hosts.hosts
        await host.start()
        has_it = dict(zip(await all_do(host.workers, "redis_port"), host.workers, strict=True))
        assert {port, None} == {*has_it}

        await has_it[port].kill()

        async def is_taken_over() -> bool:
            return bool(await has_it[None].do("redis_port") == port)

        await eventually(is_taken_over, within=20, what="the take-over of the Redis port")


async def test_a_redis_port_that_another_program_has_is_a_warning(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A Redis, for example. Workers share the cache all the same, and take the port once it is free."""

    def worker() -> Node:
        siblings = Siblings("test", folder)
        return Node(
            siblings_config(
                "test",
                discovery=siblings,
                advertise=host_address(folder),
                resp_bind=address,
                resp_password="none",
                join_timeout=0.5,
            )
        )

    def warnings() -> list[str]:
        return [one.getMessage() for one in caplog.records if "takeover.failed" in one.msg]

    with socket.create_server(("127.0.0.1", 0)) as program:
        address = f"127.0.0.1:{program.getsockname()[1]}"
        async with worker() as first, worker() as second:

            async def are_warned() -> bool:
                return len(warnings()) == 2

            await eventually(are_warned, within=20, what="a warning of each worker")
            await first.map("shop").set("key", 1)
            assert 1 == await second.map("shop").get("key")
            program.close()

            async def is_served() -> bool:
                return address in (first.resp_address, second.resp_address)

            await eventually(is_served, within=20, what="the Redis port")

    assert 2 == len(warnings())
    for text in warnings():
        assert f"resp_bind='{address}': another program has this port" in text
        assert "stop that program, or choose another port" in text


async def test_a_configured_port_is_taken_over_too() -> None:
    """`cluster://HOST:PORT/MAP` in every worker: one listens there, and later comers find the others."""
    async with workers(3) as team:
        url = f"cluster://127.0.0.1:{free_port()}/shop?preset=local"
        first, second, late = team
        address = await first.do("open", url=url)
        await second.do("open", url=url)
        await second.do("set", key="k", value=1)

        async def has_two_copies() -> bool:
            return all(await all_do([first, second], "settled"))

        await eventually(has_two_copies, within=20, what="two copies of everything")
        await first.kill()
        await Host([second], {}).stand_in()

        await late.do("open", url=url)

        assert 1 == await late.do("get", key="k")
        views = await all_do([second, late], "members")
        assert {3} == {len(view) for view in views}, f"two processes, and who listens at {address}"


async def test_workers_keep_to_their_range_of_ports(folder: Path) -> None:
    """Those that a firewall lets through; one port more than there are workers."""
    ports = free_ports(WORKERS + 1)
    async with team(folder, 2, port_range=f"{ports[0]}-{ports[-1]}") as hosts:
        await hosts.start()
        await hosts.agree()
        addresses = await all_do(hosts.workers, "address")

        assert all(int(address.rpartition(":")[2]) in ports for address in addresses)


async def test_a_full_range_of_ports_is_named(folder: Path) -> None:
    """The next worker must not try to join through port 0."""
    port = free_port()
    url = f"cluster://siblings/shop?directory={folder}&advertise={host_address(folder)}"
    url += f"&port_range={port}-{port}"

    async with cache.open(url):
        with pytest.raises(OSError, match=r"all ports of port_range.* each cache and each App"):
            await cache.open(f"{url}&leave_timeout=0.1").get("k")


async def test_a_new_worker_waits_for_the_port_of_an_old_one(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A failed start would make gunicorn stop all its workers."""
    port = free_port()
    url = f"cluster://siblings/shop?directory={folder}&advertise={host_address(folder)}"
    url += f"&port_range={port}-{port}&leave_timeout=60"

    async def is_waiting() -> bool:
        return "cache.awaits_port" in caplog.text

    async def read_in_new_worker() -> object:
        async with cache.open(url) as new:
            return await new.get("k")

    async with cache.open(url) as old:
        await old.set("k", 1)
        reading = asyncio.create_task(read_in_new_worker())
        await eventually(is_waiting, within=30, what="the wait for a port")

    assert 1 == await reading


async def test_a_worker_beside_a_fixed_port_waits_for_the_port_of_an_old_one(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The first worker has the port of the URL, and the second has the only port of the range."""
    port = free_port()
    url = f"cluster://127.0.0.1:{free_port()}/shop?dump_dir={folder}&port_range={port}-{port}"

    async def is_waiting() -> bool:
        return "cache.awaits_port" in caplog.text or reading.done()

    async def read_in_new_worker() -> object:
        async with cache.open(f"{url}&leave_timeout=60") as new:
            return await new.get("k")

    async with cache.open(url):
        async with cache.open(url) as old:
            await old.set("k", 1)
            reading = asyncio.create_task(read_in_new_worker())
            await eventually(is_waiting, within=30, what="the wait for a port")

        assert 1 == await reading


async def test_a_host_that_is_not_listed_takes_part_without_a_vote(folder: Path) -> None:
    """The list is that of the first hosts; more may come."""
    async with team(folder, 3) as hosts:
        for host in hosts.hosts:
            host.settings["peers"] = host.settings["peers"][:2]
        await hosts.start()
        await hosts.agree()

        tokens = await hosts.locks()
        assert sorted(set(tokens)) == tokens
        voters = [await (await host.stand_in()).do("voters") for host in hosts.hosts]
        assert [] == voters[2]
        assert any(voters[:2])


async def test_the_documented_trial_on_one_machine_has_locks_on_every_host(folder: Path) -> None:
    """Pretended hosts that share a folder look like one host whose entry in `peers` has changed."""
    page = (ROOT / "docs/several_hosts.md").read_text()
    [options] = re.findall(r"`(\S+)` to the URL of pretended host N", page)
    port = free_port()
    peers = ",".join(f"127.0.0.{number}:{port}" for number in "123")
    url = f"cluster://siblings/shop?peers={peers}&secret=only-for-tests&"
    owns = [options.replace("N", number).replace("7400", str(port)) for number in "123"]
    opened = [cache.open(url + re.sub("(?<=directory=)/tmp", str(folder), own)) for own in owns]
    hosts = [one for one in opened if isinstance(one, cache.ClusterCache)]

    try:
        await asyncio.gather(*(host.open() for host in hosts))
        tokens = []
        for host in hosts:
            async with host.node.consistent.lock("trial") as token:
                tokens.append(token)
    finally:
        await asyncio.gather(*(host.close() for host in hosts))

    assert tokens[0] < tokens[1] < tokens[2]


# -- real networks ---------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def lan() -> Iterator[Lan]:
    if reason := why_unavailable():
        pytest.skip(reason)
    made = Lan()
    made.open()
    yield made
    made.close()


def on_host(lan: Lan, address: str, folder: Path) -> Sequence[str]:
    """Return what runs a command on a host: it has a network, a boot id and a runtime folder of its own."""
    own = folder / address
    own.mkdir(mode=0o700)  # A runtime folder that others can read is ignored.
    (own / "boot_id").write_text(address)
    script = (
        f"mount --bind {own}/boot_id /proc/sys/kernel/random/boot_id && "
        f"XDG_RUNTIME_DIR={own} SHOP_SECRET='{SECRET}' exec \"$@\""
    )
    return [*lan.command(address), "sh", "-c", script, "sh"]


async def test_one_line_serves_on_three_hosts(lan: Lan, folder: Path) -> None:
    """A host is cut off and comes back; the rest has a majority and its data all the time."""
    addresses = [lan.add_host() for _ in range(3)]
    peers = ",".join(f"{address}:7400" for address in addresses)
    url = f"cluster://siblings/shop?peers={peers}&secret_env=SHOP_SECRET"
    async with AsyncExitStack() as stack:
        hosts = Team()
        for address in addresses:
            own = workers(WORKERS, *on_host(lan, address, folder))
            hosts.hosts.append(Host(await stack.enter_async_context(own), {"url": url}, "open"))
        await hosts.start()
        await hosts.agree()
        tokens = await hosts.locks()
        for number in range(20):
            await hosts.workers[number % 6].do("set", key=f"k{number}", value=number)

        *rest, away = hosts.hosts
        lan.set_cuts(
            [pair for one in addresses[:2] for pair in ((one, addresses[2]), (addresses[2], one))]
        )
        remaining = Team(rest)
        await remaining.agree()
        found = [await rest[0].workers[0].do("get", key=f"k{number}") for number in range(20)]
        assert list(range(20)) == found
        tokens += await remaining.locks()

        assert lan.stopped() > 0
        lan.set_cuts([])
        await hosts.agree()
        tokens += await hosts.locks()
        assert sorted(set(tokens)) == tokens
        assert [19] * WORKERS == await all_do(away.workers, "get", key="k19")


async def test_the_successor_of_a_ports_holder_joins_the_other_workers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The successor gets the port first.
    monkeypatch.setattr("cache.cluster.takeover.INTERVAL", 3600.0)
    url = f"cluster://127.0.0.1:{free_port()}/shop?preset=local"
    async with cache.open(url) as holder, cache.open(url) as other:
        await other.incr("visits", 100)
        await holder.close()

        async with cache.open(url) as successor:
            assert 101 == await successor.incr("visits")


@pytest.mark.slow
async def test_containers_on_one_machine_back_each_other_up(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each has its own address, folder and hostname, but they share the boot id."""
    port = free_port()
    peers = (f"127.0.0.1:{port}", f"127.0.0.2:{port}")
    containers: dict[str, int] = {}
    async with AsyncExitStack() as stack:
        for container in (0, 0, 1, 1):
            monkeypatch.setattr(socket, "gethostname", Mock(return_value=f"container{container}"))
            siblings = Siblings("shop", folder / f"{container}")
            config = siblings_config(
                "shop",
                discovery=siblings,
                peers=peers,
                advertise=peers[container],
                secret=SECRET,
                partition_count=64,
                dump_lifetime=None,
            )
            node = await stack.enter_async_context(Node(config))
            containers[node.id] = container

        async def are_spread() -> bool:
            rows = node.partition_table().rows
            return {row.owner for row in rows} == set(containers) and all(
                [0, 1] == sorted(containers[one] for one in row.replicas) for row in rows
            )

        await eventually(
            are_spread, within=40, what="a replica of each partition in each container"
        )


@cluster_test("simulated", size=1, partition_count=64, host="one", tags={PROCESS_TAG: "1@a"})
async def test_workers_of_one_container_do_not_back_each_other_up(cluster: TestCluster) -> None:
    for process in ("2@a", "1@b", "2@b", "1@c"):
        await cluster.add_member(tags={PROCESS_TAG: process})
    await cluster.wait_for_convergence()

    node = cluster.member(0).node
    containers = {member.id: member.tags[PROCESS_TAG][-1] for member in node.members()}
    assert {2} == {
        len({containers[one] for one in row.replicas}) for row in node.partition_table().rows
    }


@cluster_test("simulated", size=1, partition_count=64, host="one", tags={PROCESS_TAG: "0"})
async def test_members_of_one_process_do_not_back_each_other_up(cluster: TestCluster) -> None:
    for process in "01122":
        await cluster.add_member(tags={PROCESS_TAG: process})
    await cluster.wait_for_convergence()

    node = cluster.member(0).node
    processes = {member.id: member.tags[PROCESS_TAG] for member in node.members()}
    assert {2} == {
        len({processes[one] for one in row.replicas}) for row in node.partition_table().rows
    }


def worker_on(
    host: int, *, folder: Path, peers: Sequence[str], **settings: Any
) -> Node:  # Any: fields
    """Return a worker of the pretended host with the address `peers[host]`."""
    config = siblings_config(
        "shop",
        discovery=Siblings("shop", folder / f"{host}"),
        peers=peers,
        advertise=peers[host],
        host=f"host{host}",
        secret=SECRET,
        partition_count=16,
        **settings,
    )
    return Node(config)


async def test_a_starting_host_is_not_ready_before_the_table_has_its_worker(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`cache ready` queries the host member, which joins first. The other host has all replicas."""
    port = free_port()
    peers = (f"127.0.0.1:{port}", f"127.0.0.2:{port}")
    worker = partial(worker_on, folder=folder, peers=peers, dump_lifetime=None)
    settled: dict[str, bool] = {}

    start_host_member = Node._start_host_member

    async def start_and_watch(node: Node) -> Node:
        host = await start_host_member(node)

        async def is_in_table() -> bool:
            return bool(host.inspect("status")["ready"]) and host.stats().settled

        def on_members() -> None:
            if len(host.members()) == 5:
                settled.setdefault("worker joined", host.inspect("status")["settled"])

        await eventually(is_in_table, within=20, what="a table with the host member")
        settled["no worker"] = host.inspect("status")["settled"]
        host._services.membership.subscribe(on_members)
        return host

    async def is_ready() -> bool:
        async with member_at(peers[1], secret=SECRET) as host:
            return bool((await host.inspect("status"))["settled"])

    async with worker(0) as first, worker(0):

        async def is_replicated() -> bool:
            return all(len(row.replicas) == 2 for row in first.partition_table().rows)

        await eventually(is_replicated, within=20, what="two replicas on the first host")
        monkeypatch.setattr(Node, "_start_host_member", start_and_watch)
        async with worker(1) as late:
            await eventually(is_ready, within=20, what="a host that is ready")

            assert {"no worker": False, "worker joined": False} == settled
            assert all(late.id in row.replicas for row in late.partition_table().rows)


async def test_a_host_is_not_ready_while_its_worker_waits_for_dumps(folder: Path) -> None:
    """The host member serves during that wait, and the table already lists the worker."""
    port = free_port()
    peers = (f"127.0.0.1:{port}", f"127.0.0.2:{port}")
    worker = partial(worker_on, folder=folder, peers=peers)

    async def status() -> dict[str, Any]:  # Any: MessagePack values
        async with member_at(peers[0], secret=SECRET) as host:
            return dict(await host.inspect("status"))

    async def is_ready() -> bool:
        return bool((await status())["settled"])

    async def is_in_table() -> bool:
        with suppress(CacheError):  # The host member does not serve yet.
            return bool((await status())["ready"])
        return False

    async with worker(1) as last, worker(0):
        await last.map("shop").set("key", 1)
        await eventually(is_ready, within=20, what="a host that is ready")

    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as group:
            group.create_task(stack.enter_async_context(worker(0)))
            await eventually(is_in_table, within=20, what="a table with the host member")
            was_ready = await is_ready()
            await stack.enter_async_context(worker(1))
        await eventually(is_ready, within=20, what="a host that is ready")

    assert not was_ready


async def test_a_host_is_not_ready_while_its_worker_rejects_calls_for_a_lost_dump(
    folder: Path,
) -> None:
    port = free_port()
    peers = (f"127.0.0.1:{port}", f"127.0.0.2:{port}")
    worker = partial(worker_on, folder=folder, peers=peers, dump_lifetime=None)

    async def is_ready() -> bool:
        async with member_at(peers[0], secret=SECRET) as host:
            return bool((await host.inspect("status"))["settled"])

    async with worker(0) as waiting, worker(1):
        await eventually(is_ready, within=20, what="a host that is ready")

        waiting._services.replication.hold_partitions(None)
        was_ready = await is_ready()
        waiting._services.replication.hold_partitions(frozenset())

    assert not was_ready


async def test_a_process_without_data_does_not_make_its_host_ready(folder: Path) -> None:
    """A rolling deploy would stop the last host with data while the workers of this one still import."""
    port = free_port()
    peers = (f"127.0.0.1:{port}", f"127.0.0.2:{port}")
    worker = partial(worker_on, folder=folder, peers=peers, dump_lifetime=None)

    async def lacks_data() -> bool:
        async with member_at(peers[0], secret=SECRET) as host:
            return bool((await host.inspect("status"))["lacks_data"])

    async def has_data() -> bool:
        return not await lacks_data()

    async with worker(1), worker(0, data=False) as lite:
        assert await lacks_data()
        assert not lite.inspect("status")["lacks_data"]
        async with worker(0) as holder:
            await eventually(has_data, within=20, what="a host with data")
            async with member_at(peers[0], secret=SECRET) as host:
                assert holder.address == (await host.inspect("status"))["worker_address"]
        await eventually(lacks_data, within=20, what="a host without data")


async def test_a_lite_member_with_the_name_of_a_host_becomes_ready() -> None:
    """Only a host member waits for a worker. The name and the tags do not show which member that is."""
    port = free_port()
    url = f"cluster://127.0.0.1:{port}/shop?data=false&name=host-1&peers="

    async def is_ready() -> bool:
        async with member_at(f"127.0.0.1:{port}") as lite:
            return bool((await lite.inspect("status"))["settled"])

    config = ClusterConfig.local(bind="127.0.0.1:0")
    async with Node(config) as node, cache.open(url + node.address):
        await eventually(is_ready, within=10, what="a lite member that is ready")


async def test_workers_share_a_port_whose_host_is_a_name() -> None:
    url = f"cluster://localhost:{free_port()}/shop?preset=local"

    async with cache.open(url) as holder, cache.open(url) as other:
        assert [1, 2] == [await one.incr("visits") for one in (holder, other)]
