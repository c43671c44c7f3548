"""The load `raft`: Raft state machines without nodes, in the world of `tests.support.simulations.raft`.

Each seed draws a group, its settings and its faults (*safety phase*, checked at every step by `checks.py`);
then all faults stop, and within `LIVENESS_BOUND` every member of the group has to have applied a new write
(*liveness phase*). The faults are drawn during the run, so a schedule lists none.
"""

from __future__ import annotations

from hashlib import sha256
from random import Random
from typing import Final

from cache.cluster.config.raft import RaftConfig
from cache.cluster.raft.changes import everyone
from cache.cluster.raft.outputs import Persisted, Propose, Reason
from cache.cluster.raft.sessions import AppliedEntry
from cache.cluster.raft.status import bootstrap
from tests.support.simulations.campaign.result import Result
from tests.support.simulations.campaign.schedule import Schedule
from tests.support.simulations.raft.checks import Violation
from tests.support.simulations.raft.clients import Client
from tests.support.simulations.raft.nemesis import Nemesis
from tests.support.simulations.raft.world import Links, World

RAFT: Final = "raft"

SAFETY_SECONDS: Final = 5.0
LIVENESS_BOUND: Final = 6.0
"""Virtual seconds after the last fault: twenty of the longest election timeouts."""

STEPS_MAX: Final = 400_000
"""Most steps of one run. More indicate a message storm, which is a violation."""


def draw_raft(seed: int) -> Schedule:
    """Draw a group with small limits, so that each of them is reached within seconds."""
    rng = Random(f"raft {seed}")
    config = {
        "append_bytes_max": rng.choice((1, 200, 1_000, 100_000)),
        "inflight_max": rng.choice((1, 2, 8)),
        "uncommitted_bytes_max": rng.choice((500, 100_000)),
        "snapshot_interval": rng.choice((10, 40, 100_000)),
        "snapshot_trailing": rng.choice((1, 10)),
        "snapshot_chunk_bytes": rng.choice((50, 100_000)),
        "promotion_lag_max": rng.choice((1, 100)),
    }
    return Schedule(seed, rng.choice((1, 3, 3, 3, 5, 5)), config, (), RAFT)


def run_raft(result: Result) -> None:
    """Run the schedule of `result`, and raise at the first violation."""
    seed, size = result.schedule.seed, result.schedule.size
    world = World(f"world {seed}", RaftConfig(**result.schedule.config), Links())
    nemesis = Nemesis(world, str(seed))
    names = [f"r{number}" for number in range(1, size + 1)]
    for name in names:
        world.add(name, bootstrap(tuple(names)), nemesis.rate())
    if "members" in nemesis.faults:
        for number in range(size + 1, size + 4):
            world.add(f"r{number}", Persisted(), nemesis.rate())
    for host in world.hosts.values():
        host.start()
    try:
        _run(world, nemesis, Random(f"clients {seed}"))
    except Exception as error:
        raise Violation(f"at {world.time:.3f}: {error!r}") from error
    result.counts, result.faults = world.counts, nemesis.done
    # This world records no trace. A run that takes another path shows in its counts.
    result.trace = sha256(repr(sorted(world.counts.items())).encode()).hexdigest()


def _run(world: World, nemesis: Nemesis, rng: Random) -> None:
    pace = rng.choice((0.01, 0.05, 0.2))
    clients = [
        Client(world, f"c{number}", with_session=number % 2 == 0, pace=pace)
        for number in range(rng.choice((2, 4)))
    ]
    nemesis.start()
    world.run(SAFETY_SECONDS)
    nemesis.stop()
    for client in clients:
        client.stop()
    _check_liveness(world)
    for host in world.hosts.values():
        twice = [value for value, times in host.registers.applied.items() if times > 1]
        if twice:
            world.checks.fail(f"{host.name} applied {twice[0]} more than once")
    if world.counts["steps"] > STEPS_MAX:
        world.checks.fail(f"{world.counts['steps']} steps")


def _check_liveness(world: World) -> None:
    """After the faults a write is applied by every member of the group."""
    done: list[int] = []
    end = world.time + LIVENESS_BOUND

    def answer(result: AppliedEntry | Reason | int, place: int) -> None:
        if isinstance(result, AppliedEntry):
            done.append(place)

    while world.time < end and not _is_whole(world, done):
        world.run(world.time + 0.2)
        leader = world.leader()
        if leader is not None and not done:
            leader.post(Propose(request=leader.ask(answer), data=f"y={world.time}".encode()))
    if not _is_whole(world, done):
        states = [host.machine.status() for host in world.hosts.values()]
        world.checks.fail(f"no life after the faults: {done} {states}")


def _is_whole(world: World, done: list[int]) -> bool:
    leader = world.leader()
    if leader is None or not done:
        return False
    members = leader.machine.status().members
    applied = [world.hosts[name].state.index for name in everyone(members)]
    return not members.outgoing and min(applied) >= done[0]
