"""No two sides of any split both serve, whatever each has seen."""

import itertools

import pytest

from cache.cluster.membership.discovery.listing import Listing
from cache.cluster.placement.messages import MemberReport
from cache.cluster.placement.quorum import Refusal, judge
from cache.cluster.placement.survey import Survey
from cache.cluster.placement.table import NONCE_BITS, MemberEntry, Table, TableVoter

FATES = [
    (side, how, seen)
    for side in ("left", "right", None)
    for how, seen in [
        ("runs", ""),
        *itertools.product(("restarted", "empty"), ("", "left", "right", "left right")),
    ]
    if side or how == "restarted"
]
"""The side of a voter's address, what has become of its process, and the sides that have seen that end."""


def _table(names):
    seats = tuple(MemberEntry(f"{name}#0", name, name, is_kept=True) for name in names)
    voters = tuple(TableVoter((name,), name, f"{name}#0") for name in names)
    return Table(5 << NONCE_BITS, "a#0", seats, voters=voters, cluster=1)


def _serves(table, fates, side, peers):
    ended = {f"{name}#0": True for name, fate in fates.items() if side in fate[2]}
    reports = {}
    for name, (at, how, _) in fates.items():
        if at == side:
            seat = MemberEntry(f"{name}#{int(how != 'runs')}", name + "2" * (how == "empty"), name)
            own = None if how == "empty" else table
            reports[seat.id] = MemberReport(
                *(seat, (9, "a#0"), own.id if own else 0, own, 0.0, bool(own)),
                ended=ended if how == "runs" else {},
                listing=Listing(peers=peers(name), own=(name,)),
            )
    return bool(reports) and not isinstance(judge(Survey(reports=reports, waited=60.0)), Refusal)


@pytest.mark.parametrize("is_complete", [True, False])
@pytest.mark.parametrize("names", ["ab", "abc", "abcd"])
def test_at_most_one_side_serves(names, is_complete):
    def peers(name):
        return tuple(one for one in names if is_complete or one != name)

    table, served = _table(names), 0
    choices = [one for one in FATES if len(names) < 3 or one[2] in ("", "left right")]
    choices = [one for one in choices if len(names) < 4 or one[2] or one[1] == "runs"]
    for chosen in itertools.product(choices, repeat=len(names)):
        fates = dict(zip(names, chosen, strict=True))
        count = sum(_serves(table, fates, side, peers) for side in ("left", "right"))
        assert count <= 1, fates
        served += count
    assert served
