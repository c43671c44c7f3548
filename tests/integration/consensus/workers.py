"""Simulated hosts, each with a member and with workers that are only its clients."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from cache.cluster import ClusterConfig, Node
from cache.cluster.client.remote_backend import ClientBackend
from cache.cluster.hosting.member_link import MemberLink
from cache.testing.sim.world import SimProcess, World

T = TypeVar("T")


class SimWorker:
    """A process that is only a client. It is made on that process's loop."""

    def __init__(self, process: SimProcess, config: ClusterConfig) -> None:
        self.process, self.config, environment = process, config, process.environment()
        backend = ClientBackend(config, environment=environment)
        self.work_link = MemberLink(
            config,
            lambda to, request, timeout: backend.request(
                to or config.bind, request, timeout=timeout
            ),
            environment=environment,
        )
        self.consistent = self.work_link.consistent

    def run(self, coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        return self.process.run(coroutine)


class SimHosts:
    def __init__(self, world: World, size: int = 3, **settings: Any) -> None:
        self.world, self.settings = world, {"data_dir": "/data", **settings}
        self.hosts = [f"127.9.0.{number + 1}" for number in range(size)]
        self.members: dict[str, tuple[SimProcess, Node]] = {}
        self._count = 0

    def config(self, host: str) -> ClusterConfig:
        peers = tuple(f"{one}:7400" for one in self.hosts)
        return ClusterConfig.local(
            name=f"member-{host}",
            bind=f"{host}:7400",
            peers=peers,
            partition_count=8,
            **self.settings,
        )

    def process(self, host: str) -> SimProcess:
        self._count += 1
        return self.world.process(f"p{self._count}", host)

    async def start_member(self, host: str) -> None:
        self.world.disk(host, "/data").crash(power_loss=True)
        process = self.process(host)
        node = Node(self.config(host), environment=process.environment())
        self.members[host] = process, node
        await process.run(node.start())

    def kill_member(self, host: str) -> None:
        self.members.pop(host)[0].kill()

    async def add_worker(self, host: str, process: SimProcess | None = None) -> SimWorker:
        process = process or self.process(host)

        async def make() -> SimWorker:
            return SimWorker(process, self.config(host))

        return await process.run(make())

    def leader(self) -> str:
        """Return the host whose member leads the latest term."""
        infos = {host: node.consistent.info()["main"] for host, (_, node) in self.members.items()}
        return max((one.term, host) for host, one in infos.items() if one.role == "leader")[1]
