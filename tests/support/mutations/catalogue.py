"""The `Mutation` type and the general mutations. See docs/internals/mutations.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tests.support.mutations.faults import (
    Fault,
    condition,
    in_string,
    instead,
    never,
    returns,
    skip,
)

RAFT_CAMPAIGN: Final = "raft campaign"


@dataclass(frozen=True, slots=True)
class Mutation:
    """A fault that disables one safeguard, and the test or campaign that must then fail."""

    name: str
    target: str
    """Qualified name of a function, class or constant; see `targets.locate`."""
    fault: Fault | tuple[Fault, ...]
    killer: str
    """A key of `run.CAMPAIGNS`, or a path or test id for pytest."""
    first: int = 0
    """First seed of the campaign, chosen because it catches the fault."""

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults to plant together."""
        return self.fault if isinstance(self.fault, tuple) else (self.fault,)


CHECKER: Final = "tests/unit/testing/test_linearizability.py"
LAG: Final = "tests/unit/cluster/membership/test_lag.py"


MUTATIONS: Final = (
    Mutation(
        "lose a refutation",
        "MemberView._refute",
        instead("broadcast", "return"),
        "tests/unit/cluster/membership/test_gossip.py::test_refuted_accusation_raises_incarnation",
    ),
    Mutation(
        "tell nobody of stalls",
        "Swim.tick",
        skip("set_local"),
        f"{LAG}::test_a_stall_stands_in_the_own_record_and_is_no_change_of_the_members",
    ),
    Mutation(
        "accept packets without their authentication code",
        "PacketCodec._is_signed",
        returns("True", "compare_digest"),
        "tests/unit/cluster/net/wire/test_packets.py::test_other_secret_is_dropped",
    ),
    Mutation(
        "checker: accept any answer",
        "Model.step",
        never("ANY result"),
        f"{CHECKER}::test_figures_of_herlihy_and_wing",
    ),
    Mutation(
        "store: acknowledge what a loss of power takes back",
        "SqliteStorage._connect",
        in_string("PRAGMA synchronous = FULL", "PRAGMA synchronous = NORMAL"),
        "tests/unit/cluster/raft/storage/test_sqlite.py::test_every_commit_is_synced",
    ),
    Mutation(
        "store: take damage for the end of the log",
        "SqliteStorage._compare_with_mark",
        condition("count", "marked", at=(1, 2)),
        "tests/unit/cluster/raft/storage/test_sqlite.py::test_damage_to_the_write_ahead_log_is_found",
    ),
)
