"""The cost of a join and of a crash in a large cluster: `python -m benchmarks.scale [PART [MEMBERS…]]`.

- `tables` come from the coordinator's own logic, given a report of each member, without a network or entries.
- `gossip` runs in virtual time, with a machine for each member.
- `nodes` are whole members with entries, in the simulator.
"""

from __future__ import annotations

import argparse
import gc
import logging
import statistics
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from functools import partial
from time import process_time

import msgspec

from cache.cluster.ids import MemberId
from cache.cluster.placement.differences import TableDifference, applied, difference
from cache.cluster.placement.messages import MemberReport
from cache.cluster.placement.planning import Planner
from cache.cluster.placement.quorum import MayServe, judge
from cache.cluster.placement.survey import Survey
from cache.cluster.placement.table import NONCE_BITS, MemberEntry, Table
from cache.testing import TestCluster, run_cluster
from tests.unit.cluster.membership.scenarios import formed
from tests.unit.cluster.membership.simulation import address_of

PARTITIONS_PER_MEMBER = 4
CRASHES = 9
KEYS = 2000


def next_table(
    planner: Planner, seats: list[MemberEntry], table: Table | None
) -> tuple[Table, float]:
    """Return the outcome of a round in which every new replica has caught up, and its cost."""
    caught_up = defaultdict(lambda: defaultdict(list))
    for partition, row in enumerate(table.assignments if table else ()):
        for member in row.joining:
            caught_up[row.owner][member].append(partition)
    version, reports = table.version + 1 if table else 1, {}
    for seat in seats:
        known = table if table and seat.id in table.present else None
        reports[seat.id] = MemberReport(
            *(seat, (version, seats[0].id), known.id if known else 0, known, 0.0),
            is_effective=bool(known),
            is_serving=bool(known),
            caught_up=caught_up[seat.id],
        )
    began, survey = process_time(), Survey(reports=reports, alive=reports)
    verdict = judge(survey)
    assert isinstance(verdict, MayServe), verdict
    return planner.plan(verdict, survey, version << NONCE_BITS, 0.0).table, process_time() - began


def settle(
    planner: Planner, seats: list[MemberEntry], table: Table, event: str
) -> Generator[tuple[str, str], None, Table]:
    """Run rounds until the table stays, yield what they took, and return that table."""
    seconds, sizes = 0.0, []
    while (found := next_table(planner, seats, table))[0] is not table:
        began = process_time()
        encoded = msgspec.msgpack.encode(difference(table, found[0]))
        seconds += found[1] + process_time() - began
        assert applied(table, msgspec.msgpack.decode(encoded, type=TableDifference)) == found[0]
        sizes.append(len(encoded))
        table = found[0]
    yield f"{event}: tables, and planning them", f"{len(sizes)}, {seconds:.2f} s"
    yield f"{event}: the differences for all members", f"{sum(sizes) * len(seats) / 1e6:,.1f} MB"
    return table


def tables(size: int) -> Iterator[tuple[str, str]]:
    ids = [MemberId(f"node-{number:08x}#{number:016x}") for number in range(size)]
    seats = [
        MemberEntry(one, f"{n:032x}", address_of(n), host=f"host{n}") for n, one in enumerate(ids)
    ]
    planner, first = Planner(ids[0], PARTITIONS_PER_MEMBER * size), None
    while (found := next_table(planner, seats[:-1], first))[0] is not first:
        first = found[0]
    yield "a whole table", f"{len(msgspec.msgpack.encode(first)) / 1e3:,.0f} kB"
    yield "planning a round without a change", f"{found[1] * 1e3:,.0f} ms"
    joined = yield from settle(planner, seats, first, "a join")
    moved = sum(
        len({*new.holders} - {*old.holders})
        for old, new in zip(first.assignments, joined.assignments, strict=True)
    )
    assert moved >= len(joined.held_by(ids[-1])) > 0, "the new member has no share"
    yield "a join: replicas moved", str(moved)
    del seats[size // 2]
    assert not (yield from settle(planner, seats, joined, "a crash")).under_replicated()


def nodes(size: int) -> Iterable[tuple[str, str]]:
    figures, values = {}, {f"key {number}": number for number in range(KEYS)}

    async def measure(cluster: TestCluster) -> None:
        await cluster.members[0].map("m").set_many(values)
        events = {"a join": cluster.add_member, "a crash": partial(cluster.kill, size // 2)}
        for name, event in events.items():
            began_at = cluster.now()
            await event()
            await cluster.wait_for_convergence()
            figures[f"{name}: until all replicas are in place"] = (
                f"{cluster.now() - began_at:.1f} s"
            )
            found = await cluster.members[-1].map("m").get_many(values)
            figures[f"{name}: entries kept"] = f"{len(found.items() & values.items())} of {KEYS}"

    logging.disable()
    run_cluster(measure, size=size - 1)
    return figures.items()


def gossip(size: int) -> Iterator[tuple[str, str]]:
    world = formed(size - 1, seed=1, weigh=True)
    sent = sum(host.bytes_sent for host in world.hosts.values())
    world.run(5)
    sent = sum(host.bytes_sent for host in world.hosts.values()) - sent
    yield "gossip of a member at rest", f"{sent / 5 / len(world.hosts):.0f} B/s"
    world.join(size)
    seconds = world.until(partial(world.complete, size), limit=120)
    yield "gossip: until all know of a join", f"{seconds:.2f} s"
    victims, began = world.rng.sample(list(world.hosts.values())[1:], CRASHES), world.now
    ids = [host.member.id for host in victims]
    for host in victims:
        world.crash(host)
        world.noted["member.dead", host.member.id] = []
    world.until(partial(world.buried_by_all, ids), limit=120)
    seconds = statistics.median(world.noted["member.dead", one][-1][0] - began for one in ids)
    yield f"gossip: until all know of a silent crash, median of {CRASHES}", f"{seconds:.1f} s"


PARTS = {
    "tables": (tables, [200, 2000, 10_000]),
    "gossip": (gossip, [200, 2000]),
    "nodes": (nodes, [20, 200]),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=PARTS)
    parser.add_argument("members", type=int, nargs="*")
    asked = parser.parse_args()
    for part in [asked.part] if asked.part else PARTS:
        (measure, sizes), cells = PARTS[part], defaultdict(list)
        sizes = asked.members or sizes
        gc.set_threshold(1_000_000)  # One process holds the views of all members.
        for size in sizes:
            for name, figure in measure(size):
                cells[name].append(figure)
        print(f"| {part}: members | {' | '.join(f'{size:,}' for size in sizes)} |")
        print("| --- " * (len(sizes) + 1) + "|")
        for name, figures in cells.items():
            print(f"| {name} | {' | '.join(figures)} |")
        print()


if __name__ == "__main__":
    main()
