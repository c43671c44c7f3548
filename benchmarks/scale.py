"""The cost of a partition table and of a join in a large cluster: `python -m benchmarks.scale 200 2000`.

Gossip runs in virtual time, with a machine for each member. The tables come from the coordinator's own
logic, given a report of each member, without a network or entries. Their times are processor time.
"""

from __future__ import annotations

import argparse
import gc
import statistics
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from time import process_time

import msgspec

from cache.cluster.ids import MemberId
from cache.cluster.placement.messages import MemberReport
from cache.cluster.placement.planning import Planner
from cache.cluster.placement.quorum import MayServe, judge
from cache.cluster.placement.survey import Survey
from cache.cluster.placement.table import NONCE_BITS, MemberEntry, Table
from tests.unit.cluster.membership.scenarios import formed
from tests.unit.cluster.membership.simulation import address_of

PARTITIONS_PER_MEMBER = 4
CRASHES = 9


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


def tables(size: int) -> Iterator[tuple[str, str]]:
    ids = [MemberId(f"node-{number:08x}#{number:016x}") for number in range(size)]
    seats = [
        MemberEntry(one, f"{n:032x}", address_of(n), host=f"host{n}") for n, one in enumerate(ids)
    ]
    planner = Planner(ids[0], PARTITIONS_PER_MEMBER * size)
    first, _ = next_table(planner, seats[:-1], None)
    table, costs = first, []
    while (found := next_table(planner, seats, table))[0] is not table:
        table = found[0]
        costs.append(found[1])
    moved = sum(
        len({*new.holders} - {*old.holders})
        for old, new in zip(first.assignments, table.assignments, strict=True)
    )
    assert moved >= len(table.held_by(ids[-1])) > 0, "the new member has no share"
    began = process_time()
    encoded = msgspec.msgpack.encode(table)
    assert msgspec.msgpack.decode(encoded, type=Table) == table
    yield "a table", f"{len(encoded) / 1e3:,.0f} kB"
    yield "encoding and decoding it", f"{(process_time() - began) * 1e3:,.1f} ms"
    yield "a join: tables, replicas moved", f"{len(costs)}, {moved}"
    yield "a join: planning all its tables", f"{sum(costs):.2f} s"
    yield (
        "a join: tables sent by the coordinator",
        f"{len(costs) * size * len(encoded) / 1e6:,.0f} MB",
    )
    yield "planning a round without a change", f"{found[1] * 1e3:,.0f} ms"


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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("members", type=int, nargs="*", default=[200, 2000])
    sizes, cells = parser.parse_args().members, defaultdict(list)
    gc.disable()  # One process holds the views of all members.
    for size in sizes:
        for name, figure in (*tables(size), *gossip(size)):
            cells[name].append(figure)
    print(f"| members | {' | '.join(f'{size:,}' for size in sizes)} |")
    print("| --- " * (len(sizes) + 1) + "|")
    for name, figures in cells.items():
        print(f"| {name} | {' | '.join(figures)} |")


if __name__ == "__main__":
    main()
