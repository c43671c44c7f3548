"""Scenarios of a simulated cluster. Each is a function of its arguments and a seed."""

from __future__ import annotations

from functools import partial

from cache.cluster.ids import MemberId
from tests.unit.cluster.membership.simulation import World


def formed(size: int, seed: int, *, loss: float = 0.0, weigh: bool = False) -> World:
    """Return a quiet cluster of `size` members."""
    world = World(seed, loss=loss, weigh=weigh)
    world.form(size)
    world.run(3 + world.rng.random())
    world.noted.clear()
    return world


def crashes(size: int, batches: int, victims: int, seed: int) -> list[tuple[float, float]]:
    """Crash some members, `victims` within two seconds, around `size`.

    Returns:
        For each, seconds until the first member knows, and from then until the last one does.
    """
    world = formed(size + batches * victims // 2, seed)
    crashed: list[tuple[float, MemberId]] = []
    for _ in range(batches):
        world.run(4 + world.rng.random())
        batch = world.rng.sample(list(world.hosts.values())[1:], victims)
        for host in batch:
            world.run(world.rng.uniform(0, 2 / victims))
            world.crash(host)
            crashed.append((world.now, host.member.id))
            world.noted[("member.dead", host.member.id)] = []
        all_know = partial(world.buried_by_all, [host.member.id for host in batch])
        world.until(all_know, limit=120)
    dead = ((at, world.noted[("member.dead", member)]) for at, member in crashed)
    return [(told[0][0] - at, told[-1][0] - told[0][0]) for at, told in dead]


def joins(size: int, times: int, seed: int) -> list[float]:
    """Join a `size`-th member `times` times; return the seconds until all views were complete."""
    world = formed(size - 1, seed)
    results = []
    for number in range(size, size + times):
        world.join(number)
        results.append(world.until(lambda: world.complete(size), limit=120, step=0.01))
        leaver = world.rng.choice(list(world.hosts.values())[1:])
        world.leave(leaver)
        world.until(lambda: world.complete(size - 1), limit=120)
        world.run(3)
    return results


def mass_join(size: int, seed: int) -> float:
    """Join all members at once through one peer; return the seconds until all views were complete."""
    world = formed(1, seed)
    for number in range(1, size):
        world.join(number)
    return world.until(lambda: world.complete(size), limit=300)


def heal(size: int, cut: float, seed: int) -> float:
    """Split a cluster in half for `cut` seconds; return the seconds that it then takes to heal."""
    world = formed(size, seed)
    world.split(lambda number: number % 2)
    world.run(cut)
    assert world.deaths(), "the cut was too short to do anything"
    world.split(lambda _: 0)
    return world.until(lambda: world.complete(size), limit=300, step=0.1)


def lossy(size: int, seconds: float, seed: int) -> int:
    """Drop 5 % of all packets; return the number of false deaths."""
    world = formed(size, seed, loss=0.05)
    world.run(seconds)
    return len(world.deaths())


def slow_members(
    slow: int,
    blocked: float,
    open_for: float,
    size: int,
    seconds: float,
    deaf: bool,
    seed: int,
) -> tuple[int, int]:
    """Block members repeatedly; return false deaths of the others: in total, and at healthy members.

    With `deaf`, a blocked member's timers keep running while its messages wait, as in memberlist's
    measurement. Otherwise the member pauses completely, like a blocked event loop.
    """
    world = formed(size, seed)
    sick = world.rng.sample(list(world.hosts.values()), slow)
    ids = {host.member.id for host in sick}
    for host in sick:
        world.freeze_cyclically(host, blocked=blocked, open_for=open_for, deaf=deaf)
    world.run(seconds)
    false = [by for about, by in world.deaths() if about not in ids]
    return len(false), sum(by not in sick for by in false)


def stalls(size: int, blocked: float, seconds: float, seed: int) -> tuple[int, int]:
    """Stall one member once a minute; return the deaths declared of it, and those of others."""
    world = formed(size, seed)
    host = world.rng.choice(list(world.hosts.values()))
    world.freeze_cyclically(host, blocked=blocked, open_for=60 - blocked)
    world.run(seconds)
    own = sum(about == host.member.id for about, _ in world.deaths())
    return own, len(world.deaths()) - own


def traffic(size: int, seconds: float, seed: int) -> tuple[float, float, float]:
    """Return bytes and packets per second that a member sends when all is quiet, and those of exchanges.

    Bytes of exchanges are counted both ways, without frames.
    """
    world = formed(size, seed, weigh=True)
    world.run(5)
    for host in world.hosts.values():
        host.bytes_sent = host.packets_sent = host.stream_bytes = 0
    world.run(seconds)
    per = 1 / (seconds * size)
    return (
        sum(host.bytes_sent for host in world.hosts.values()) * per,
        sum(host.packets_sent for host in world.hosts.values()) * per,
        sum(host.stream_bytes for host in world.hosts.values()) * per,
    )
