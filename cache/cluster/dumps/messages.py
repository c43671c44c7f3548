"""The messages with which starting members learn of each other's progress. Pure."""

from __future__ import annotations

import enum
import math
from typing import Final

import msgspec

from cache.cluster.dumps.footprint import Footprint
from cache.cluster.dumps.rules import Runs, Span
from cache.cluster.ids import Address, MemberId
from cache.cluster.wire.messages import SecondsRemaining, WireMessage

UNSETTLED: Final = -1


class Stage(enum.IntEnum):
    """The stage of a member's lifecycle."""

    STARTING = 0
    SERVING = 1
    MIGRATING = 2
    """The member is leaving, and migrates its entries to the members that it knows."""
    DUMPING = 3
    """The member is leaving, and it or another leaver has taken entries to a dump."""


class Share(msgspec.Struct, frozen=True, array_like=True):
    """Partitions that a member held completely when it left, and the conditions for relying on them."""

    partitions: list[int]
    dumps: list[str] = []
    """Dumps that must be loaded too, because their writers may have acknowledged later writes."""
    heir: str | None = None
    """The member that took the partitions. It has them while it starts; later it may pass them on."""


class GuardState(msgspec.Struct, frozen=True, array_like=True):
    """The state of a member's `CounterGuard`."""

    folder: str = ""
    """The member's `folder_id`."""
    guarded: tuple[int, ...] = ()
    """The partitions whose counters wait for a missing dump."""
    outdated_before: float = 0.0
    """The agreed time before which dumps are outdated, because a member has served since."""
    spans_runs: bool = False
    """Whether an earlier run has already guarded these partitions."""
    folders: tuple[str, ...] = ()
    """The `folder_id` of each folder that may hold a missing dump."""
    loaded: tuple[int, ...] = ()
    """The partitions of which the member has loaded a whole replica."""
    is_outdated: bool = False
    """Whether the member has loaded an outdated dump. Its `loaded` partitions then end no guard."""
    searched: tuple[str, ...] = ()
    """The present and former names of the member's folder; empty while that has an unread dump.

    A dump has `CounterGuard.inherited_ids` here.
    """
    outdated_hlc: int = 0
    """See `Guarded.outdated_hlc`."""
    last_hlc: int = 0
    """The latest timestamp of the writes in the dump that has this state; 0 without entries."""
    outdated_load: int = 0
    """See `Guarded.outdated_load`."""
    last_load: int = 0
    """The latest timestamp of the loaded rows in that dump; 0 without any."""


class FetchProgress(WireMessage, frozen=True, tag=55):
    """A starting or closing member requests another member's progress. The response is `StartProgress`."""

    folder: str = ""
    """The requester's `folder_id`."""
    outdated_hlc: int = 0
    """The requester's `Guarded.outdated_hlc`."""
    outdated_load: int = 0
    """The requester's `Guarded.outdated_load`."""


class StartProgress(WireMessage, frozen=True, tag=56):
    """A member's progress in starting, and how far back the cluster knows every delete."""

    stage: Stage
    is_loading: bool
    """Whether the member has dumps whose entries have not reached their owners, or may write one.

    A serving member also sets it while it expects a vote on the age of a dump.
    """
    lived: SecondsRemaining
    """Seconds since the cluster started after a full stop, or infinity if unknown."""
    before: SecondsRemaining
    """Seconds before the cluster's start for which earlier runs kept every tombstone."""
    downtime: SecondsRemaining = 0.0
    """Age of the latest dump that the cluster started with. While `lived` is not known, this and `before`
    describe the member's own dumps."""
    was_last: bool = False
    """Whether the writers of the member's dumps owned all partitions."""
    expects_dumps: bool = False
    """Whether the member is starting, and knows that an earlier run left dumps."""
    dumps: tuple[str, ...] = ()
    """Names of the dumps that the member found at its start, including unusable ones."""
    shares: tuple[Share, ...] = ()
    """The shares of the dumps that the member has loaded."""
    settled_version: int = UNSETTLED
    """`epoch_of` the member's table, if no replica is being copied and the member has no orphans."""
    awaited: dict[str, SecondsRemaining] = msgspec.field(default_factory=dict)
    """The `AwaitedDumps.report` of the member."""
    is_closing: bool = False
    """Whether the member is about to leave, even if it has not announced that yet."""
    runs: Runs = Runs()
    """The earlier runs, according to the dump whose age is `downtime`."""
    version_at_leave: int | None = None
    """Version of the table at which the member began to leave. Partitions lost later may be in a dump."""
    joiners: tuple[MemberId, ...] = ()
    """The nodes that have just requested to join through the member."""
    uptime: SecondsRemaining = 0.0
    """Seconds for which the member has held data without a long stall."""
    dead: tuple[Address, ...] = ()
    """Addresses of dead data members. Starting and lite members report them to those that join later."""
    kept: tuple[str, ...] = ()
    """Names of the dumps that the member has loaded and not yet removed."""
    hold_seconds: SecondsRemaining = 0.0
    """Maximum seconds for which the member still rejects calls, see `CallHold`. 0 without a hold."""
    lost_holders: tuple[MemberId, ...] = ()
    """The last holders of the partitions whose loss has caused that hold."""
    worker: MemberId | None = None
    """The member that has this host's dumps: the worker of a host member, otherwise the member itself.
    None if that member holds no data, and the dumps wait for another one.
    """
    loaded: tuple[str, ...] = ()
    """Names of the dumps that the member has recently loaded, even if it has removed them."""
    hold_dumps: tuple[str, ...] = ()
    """Names of the dumps on any host that the member's hold waits for."""
    wall: float = 0.0
    """The time of most hosts if the member knows it, otherwise its machine's wall clock."""
    awaits_time: bool = False
    """Whether the ages of the member's dumps, and so `downtime` and `before`, may still be corrected."""
    span: Span | None = None
    """The `DeleteHistory.span` of the dump whose age is `downtime`."""
    successors: tuple[str, ...] = ()
    """Names of the dumps whose writers may have run long enough since to outlive this member's dumps."""
    since_transfer: SecondsRemaining = math.inf
    """Seconds since the member last dumped, loaded, copied or merged entries."""
    lacks_members: bool = False
    """Whether the member's dumps need the memory of further members."""
    is_late: bool = False
    """Whether the member's start no longer waits for further members."""
    late_dumps_seconds: SecondsRemaining = 0.0
    """Seconds for which a dump that the cluster has started without may still be loaded."""
    footprint: Footprint = Footprint()
    """The member's `DumpFolder.footprint`."""
    hold_partitions: tuple[int, ...] | None = None
    """Unused. It keeps the positions of the later fields."""
    hold_siblings: tuple[Address, ...] = ()
    """Unused, too."""
    may_await_merge: bool = False
    """Whether the requester's table may have owners that still lack the member's entries."""
    counters: GuardState = GuardState()
    """The state of the member's `CounterGuard`."""
    last_run: tuple[str, ...] = ()
    """Names of the last run's dumps, from the headers that starting members have read."""
    is_flushing: bool = False
    """Whether the member is closing, but must finish work such as a flush before it can announce that."""
