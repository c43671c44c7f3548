"""`ConsistentCounter`, `ConsistentLatch` and `ConsistentIds`: numbers that all members agree on."""

from __future__ import annotations

from collections import deque

from cache.consistent.access import GroupAccess, check_integer
from cache.consistent.state.commands import (
    COUNT_MAX,
    CountDown,
    CounterAdd,
    CounterExchange,
    CounterGet,
    Destroy,
    GroupResult,
    LatchGet,
    StructureKind,
    TakeIds,
)
from cache.errors import ConfigError
from cache.runtime.forks import watch
from cache.values.durations import Wait, seconds_of


class ConsistentCounter:
    """A cluster-wide counter that starts at 0; get one from `Consistent.counter`.

    Guarantees:
        Consistency: linearizable. An `add` that the library retries counts once.
        An ack means: a Raft majority has the change, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition, under pause, clocks, loss: see `ConsistentRegister`. After `IndeterminateError` the
            call may have counted, so calling again may count twice.
        Tested by: tests/unit/consistent (test_structures, test_map, test_linearizability).
    """

    def __init__(self, access: GroupAccess) -> None:
        self._access = access

    def __repr__(self) -> str:
        return f"<ConsistentCounter {self._access.label}>"

    async def add(self, delta: int = 1) -> int:
        """Add `delta`; return the sum.

        Raises:
            WrongTypeError: the sum would overflow 64 bits; the counter is unchanged.
        """
        command = CounterAdd(self._access.name, check_integer("delta", delta))
        return (await self._access.apply(command, GroupResult)).number

    async def get(self, *, lease: bool = False) -> int:
        """Return the number; `lease` reads by the leader's lease."""
        return (
            await self._access.query(CounterGet(self._access.name), GroupResult, lease=lease)
        ).number

    async def compare_and_set(self, expected: int, value: int) -> bool:
        """Set the number if it is `expected`; return whether it was."""
        numbers = check_integer("expected", expected), check_integer("value", value)
        return (
            await self._access.apply(CounterExchange(self._access.name, *numbers), GroupResult)
        ).done

    async def destroy(self) -> bool:
        """Remove the counter, which resets it to 0; return whether it existed."""
        return (
            await self._access.apply(Destroy(self._access.name, StructureKind.COUNTER), GroupResult)
        ).done


class ConsistentLatch:
    """A latch that opens permanently after `count` count-downs; get one from `Consistent.latch`.

    Guarantees:
        Consistency: linearizable. Once a caller has seen the latch open, it is open for all.
        An ack means: a Raft majority has the count, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition, under pause, clocks, loss: see `ConsistentRegister`. After `IndeterminateError` a
            `count_down` may have counted.
        Tested by: tests/unit/consistent (test_structures, test_map).

    A latch is not bound to sessions. It stays closed if a process dies before counting, so limit `wait`.
    """

    def __init__(self, access: GroupAccess, count: int) -> None:
        if type(count) is not int or not 1 <= count <= COUNT_MAX:
            raise ConfigError(f"{access.label}: count={count!r}: must be 1 to {COUNT_MAX}")
        self.count = count
        """The initial count."""
        self._access = access

    def __repr__(self) -> str:
        return f"<ConsistentLatch {self._access.label} of {self.count}>"

    async def count_down(self, by: int = 1) -> int:
        """Subtract `by`; return the remaining count, which is never below 0.

        Raises:
            ConfigError: the latch was created with another count.
        """
        if type(by) is not int or not 0 <= by <= COUNT_MAX:
            raise ConfigError(f"{self._access.label}: by={by!r}: must be 0 to {COUNT_MAX}")
        command = CountDown(self._access.name, self.count, by)
        return (await self._access.apply(command, GroupResult)).number

    async def left(self, *, lease: bool = False) -> int:
        """Return the remaining count; `lease` reads by the leader's lease."""
        outcome = await self._access.query(LatchGet(self._access.name), GroupResult, lease=lease)
        return self.count if outcome.number < 0 else outcome.number

    async def wait(self, wait: Wait = "1m") -> bool:
        """Wait at most `wait` for the latch to open; return whether it is open."""
        query = LatchGet(self._access.name, until_open=True)
        return await self._access.await_response(query, GroupResult, seconds_of(wait)) is not None

    async def destroy(self) -> bool:
        """Reset the latch; return whether it had been counted down. Waiters keep waiting."""
        return (
            await self._access.apply(Destroy(self._access.name, StructureKind.LATCH), GroupResult)
        ).done


class ConsistentIds:
    """A generator of cluster-wide unique ids; get one from `Consistent.ids`.

    Guarantees:
        Consistency: ids are unique until `destroy`. `take` is linearizable: a later block is higher. `next`
            uses this handle's block, so the ids of different handles are not ordered. Ids can repeat if the
            group loses entries: after `give_up`, or on one host after a power cut or the loss of the folder.
        An ack means: a Raft majority has the block, fsynced with `data_dir`, else in memory.
            Siblings without `peers` have flushed it to the log of their host.
        Under partition, under pause, clocks: see `ConsistentRegister`; a handle keeps using its block.
        Loss is reported by: nothing. A discarded handle or a failed call leaves a gap.
        Tested by: tests/unit/consistent (test_structures, test_map).
    """

    def __init__(self, access: GroupAccess, block: int = 100) -> None:
        self._access = access
        self._block = _count(access, "block", block)
        self._left: deque[range] = deque()
        """The unused ids. Concurrent calls may have reserved several blocks."""
        watch(self, ConsistentIds._forked)

    def __repr__(self) -> str:
        return f"<ConsistentIds {self._access.label}>"

    def _forked(self) -> None:
        """Leave the unused ids to the parent."""
        self._left.clear()

    async def next(self) -> int:
        """Return a positive id from this handle's block; reserve another block when it is used up."""
        if not self._left:
            self._left.append(await self.take(self._block))
        block = self._left.popleft()
        if len(block) > 1:
            self._left.appendleft(block[1:])
        return block[0]

    async def take(self, count: int) -> range:
        """Reserve and return `count` consecutive ids.

        Raises:
            WrongTypeError: the ids would overflow 64 bits.
        """
        command = TakeIds(self._access.name, _count(self._access, "count", count))
        first = (await self._access.apply(command, GroupResult)).number
        return range(first, first + count)

    async def destroy(self) -> bool:
        """Restart at 1; return whether any id was taken. Call it only when no id is in use."""
        return (
            await self._access.apply(Destroy(self._access.name, StructureKind.IDS), GroupResult)
        ).done


def _count(access: GroupAccess, name: str, count: int) -> int:
    if type(count) is not int or not 1 <= count <= COUNT_MAX:
        raise ConfigError(f"{access.label}: {name}={count!r}: must be 1 to {COUNT_MAX}")
    return count
