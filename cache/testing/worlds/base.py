"""The interface between the test cluster and the world in which its members run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from cache.cluster.client.client import ClusterClient
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.net.environment import Environment
from cache.testing.members import LoopClient, MemberDriver

ClientMaker = Callable[[Environment | None], ClusterClient]
"""Creates a client in an environment. None means the real environment."""


class UnsupportedFaultError(Exception):
    """This world cannot inject the fault; the test cluster turns it into a skipped test."""


class WorldMember(MemberDriver, Protocol):
    """A running member."""

    id: MemberId
    address: Address


class ClusterWorld(Protocol):
    """Runs members and injects faults. Members are named by their index in the cluster."""

    async def start(self, index: int, config: ClusterConfig) -> WorldMember:
        """Start a member and return when it serves."""
        ...

    async def client(self, index: int, client: ClientMaker) -> LoopClient:
        """Start a client, outside of every member."""
        ...

    async def kill(self, index: int, *, power_loss: bool = False) -> None:
        """Stop a member at once, as SIGKILL does; with `power_loss`, as when its host loses power."""
        ...

    async def clean_up(self, index: int) -> None:
        """Clean up after a member that ended by itself."""
        ...

    async def pause(self, index: int) -> None:
        """Stop a member's execution, as SIGSTOP does."""
        ...

    async def resume(self, index: int) -> None:
        """Resume a paused member."""
        ...

    def set_cuts(self, cuts: Sequence[tuple[int, int]], *, resets: bool = False) -> None:
        """Drop everything sent in these directions (source, target) and in no others, in one step.

        With `resets`, the sender of a stream gets a reset.
        """
        ...

    def heal(self) -> int:
        """Undo all cuts; return how many packets and segments cuts stopped since it was last called."""
        ...

    def link(self, source: int, target: int, **conditions: float) -> None:
        """Set latency, jitter, loss, duplicate, reorder or bandwidth of one direction."""
        ...

    def mend(self, source: int, target: int) -> int | None:
        """Undo `link` for one direction. Return the number of affected transmissions, if it is counted."""
        ...

    def slow(self, index: int, seconds: float) -> None:
        """Make each callback on a member's event loop take `seconds`."""
        ...

    def clock(self, index: int, **shifts: float) -> None:
        """Set skew, drift or jump of a member's clocks."""
        ...

    def data_dir(self, index: int) -> str:
        """Return a member's own data folder."""
        ...

    def copy_disk(self, source: int, target: int) -> None:
        """Give a member that is about to start a copy of another one's disk."""
        ...

    def drop_disk(self, index: int) -> None:
        """Erase the disk of a stopped member."""
        ...

    def disk(self, index: int, **faults: Any) -> None:  # Any: fields of DiskFaults
        """Set faults of a member's disk."""
        ...

    def mend_disk(self, index: int) -> Mapping[str, int]:
        """Remove the faults of a member's disk. Return how often each occurred."""
        ...

    def rot(self, index: int, text: str) -> str:
        """Permanently flip a bit in a record whose name contains `text`. Return the full name."""
        ...

    def now(self) -> float:
        """Return this world's time in seconds."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Let this world's time pass."""
        ...

    async def close(self) -> None:
        """Stop everything that was started."""
        ...
