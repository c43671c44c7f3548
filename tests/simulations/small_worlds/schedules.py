"""All small schedules: settings, faults, and the instants at which something happens."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NamedTuple

from cache.cluster import ConsistentConfig, LimitsConfig
from tests.simulations.small_worlds.operations import OPERATIONS, Pair
from tests.simulations.small_worlds.stage import Callers
from tests.simulations.small_worlds.store import ScriptedStore, Trouble

LOST_BY_DESIGN: Final = ("invalidate", "load")
"""Operations after which memory and the store behind it differ: neither is a write to the store."""


def _pairs(fits: Callable[[str], bool] = lambda name: True) -> tuple[Pair, ...]:
    names = [name for name in OPERATIONS if fits(name)]
    return tuple((first, second) for first in names for second in names)


@dataclass(frozen=True, slots=True)
class Setting:
    """A kind of cluster and of call."""

    size: int = 3
    """Members that hold data; two more call."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """Fields of `ClusterConfig`.  # Any: their values."""
    pairs: tuple[Pair, ...] = _pairs()
    callers: Callers = "members"
    is_pipelined: bool = False
    """Whether the first caller sends both operations in one pipeline, and nobody else calls."""
    is_consistent: bool = False
    """Whether the maps are those of a group of consensus, whose leader the faults aim at."""
    write: str | None = None
    """`StoreConfig.write`, for maps with a store."""
    troubles: tuple[Trouble, ...] = ()
    """The fates of the first writes to each store. With any, the first value expires, too."""

    def stores(self) -> dict[str, ScriptedStore]:
        """Return a new store for the map of each pair, if maps have one."""
        if self.write is None:
            return {}
        return {map_of(pair): ScriptedStore() for pair in self.pairs}


def _troubled(write: str, *troubles: Trouble) -> Setting:
    alike = ("replace", "get_and_set", "touch", "delete")  # Others take the same paths.
    return Setting(
        pairs=_pairs(lambda name: name not in ("load", *alike)), write=write, troubles=troubles
    )


SETTINGS: Final[Mapping[str, Setting]] = {
    "maps": Setting(),
    "clients": Setting(callers="clients"),
    "half-blind": Setting(callers="clients without the owner"),
    "pipelines": Setting(
        pairs=_pairs(lambda name: OPERATIONS[name].fits_pipelines), is_pipelined=True
    ),
    "tight-pipelines": Setting(
        config={"limits": LimitsConfig(batch_keys_max=1, in_flight_max=64, pending_writes_max=40)},
        pairs=_pairs(lambda name: OPERATIONS[name].fits_pipelines),
        is_pipelined=True,
    ),
    "consistent": Setting(
        config={"consistent": ConsistentConfig.local(found_at_start=True), "data_dir": "kept"},
        pairs=_pairs(lambda name: bool(OPERATIONS[name].consistent)),
        is_consistent=True,
    ),
    "quorum": Setting(size=4, config={"replica_count": 3, "write_quorum": 2}),
    "through": Setting(pairs=_pairs(lambda name: name not in LOST_BY_DESIGN), write="through"),
    "behind": Setting(pairs=_pairs(lambda name: name not in LOST_BY_DESIGN), write="behind"),
    "through-slow": _troubled("through", "slow"),
    "through-fails": _troubled("through", "fails", "silent", "fails"),
    "through-late": _troubled("through", "late", "lost"),
    "through-silent": _troubled("through", "silent", "fails", "fails"),
    "through-pipelines": Setting(
        pairs=_pairs(lambda name: OPERATIONS[name].fits_pipelines),
        is_pipelined=True,
        write="through",
        troubles=("lost", "silent", "fails"),
    ),
    "behind-late": _troubled("behind", "late", "fails"),
}

FAULTS: Final = (
    "kill",
    "restart",
    "kill-copy",
    "kill-coordinator",
    "leave",
    "join",
    "mute,0.1,kill",
    "alone,0.1,kill",
    "pause,0.1,resume",
    "pause,4,resume",
    "isolate,0.1,heal",
    "isolate,4,heal",
    "join,0.05,kill",
    "leave,0.01,kill-coordinator",
    "reset,0.001,reset-owner",
    "pause-copy,0.3,reset,0.1,resume,0.0005,isolate,4,heal",
)

FAULT_AT_MS: Final = tuple(round(0.1 * step, 1) for step in range(1, 51))
"""Instants of the fault, from the first call on: an operation takes 1 to 3 ms."""

SECOND_AT_MS: Final = (0.0, 0.3)
"""Instants of the second call: at once, and while the first is being replicated."""


class Schedule(NamedTuple):
    """One world: everything but the pair of operations, because all pairs run in it at once."""

    setting: str
    fault: str
    fault_at_ms: float
    second_at_ms: float
    is_present: bool
    """Whether the key has a value at first."""

    def __str__(self) -> str:
        start = "present" if self.is_present else "absent"
        return f"{self.setting}/{self.fault}/{self.fault_at_ms}/{self.second_at_ms}/{start}"


def parse(text: str) -> tuple[Schedule, Pair | None]:
    """Read a schedule, with or without a pair of operations: `maps/kill/1.2/0.3/present/set+incr`.

    Raises:
        ValueError: the text is no schedule, or its setting has no such pair.
    """
    parts = text.split("/")
    if (
        len(parts) not in (5, 6)
        or parts[0] not in SETTINGS
        or parts[4] not in ("present", "absent")
    ):
        raise ValueError(f"{text!r} is no schedule: one is maps/kill/1.2/0.3/present/set+incr")
    schedule = Schedule(parts[0], parts[1], float(parts[2]), float(parts[3]), parts[4] == "present")
    if len(parts) == 5:
        return schedule, None
    first, _, second = parts[5].partition("+")
    if (first, second) not in SETTINGS[parts[0]].pairs:
        raise ValueError(f"{text!r}: {parts[0]} has no pair {parts[5]!r}")
    return schedule, (first, second)


def every() -> list[Schedule]:
    """Return all schedules."""
    return [
        Schedule(setting, fault, fault_at, second_at, is_present)
        for setting, is_present, fault, fault_at, second_at in itertools.product(
            SETTINGS, (False, True), FAULTS, FAULT_AT_MS, SECOND_AT_MS
        )
        if not (second_at and SETTINGS[setting].is_pipelined)  # A pipeline has no second caller.
    ]


def spread(schedules: Sequence[Schedule], share: int) -> list[Schedule]:
    """Return one in `share` schedules, evenly spread and the same on every call."""
    count = -(-len(schedules) // share)
    return [schedules[index] for index in sorted(Random(0).sample(range(len(schedules)), count))]


def map_of(pair: Pair) -> str:
    """Return the name of the map in which a pair of operations runs."""
    return "-".join(pair)
