"""The cells in which an owner publishes entries to its siblings, in a block of shared memory. Pure.

One process writes, and any thread of any process reads without a lock. The layout, in native 64-bit words:

    header   a mutex (8 words), its first word while held, a salt, the lease, the number of slots,
             the number of cells ever published
    slots    tag (12 bits), length of the body in bytes (24), position of the cell in words (28); 0 is free
    cells    checksum, then the body: expiry, version, length of the name, name, value

The lease is one word: the millisecond at which it ends (40 bits), and the term (24). The invariant is

    mutex held  and  now < end of the lease  and  checksum = hash(body, salt ^ term)
        =>  the owner would respond to a `Get` with this value

The writer destroys a cell's checksum to withdraw it, and raises the term to withdraw all cells. A slot is
only a hint. The invariant does not rely on the order in which a processor performs loads or stores: a torn
cell fails its checksum, and a renewed lease cannot revive a cell, because its word includes the term.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from mmap import mmap
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.cluster.replication.entries import Entry

Memory = mmap | bytearray

WORD: Final = 8
MUTEX, HELD, SALT, LEASE, SLOT_COUNT, PUBLISHED, SLOTS = 0, 8, 9, 10, 11, 12, 16
"""Positions in the header, in words."""

INSTANT_MAX: Final = (1 << 39) / 1000
"""The latest start of a member that shares memory: half the range of a lease. `faketime` exceeds it."""

TERM_BITS: Final = 24
TERM_MASK: Final = (1 << TERM_BITS) - 1
TAG_SHIFT: Final = 52
LENGTH_SHIFT: Final = 28
LENGTH_MASK: Final = (1 << TAG_SHIFT - LENGTH_SHIFT) - 1
POSITION_MASK: Final = (1 << LENGTH_SHIFT) - 1

HEAD: Final = struct.Struct("=dQQI")
"""The start of a body: expiry, timestamp, origin, and the length of the name."""
HEAD_BYTES: Final = HEAD.size

PROBES: Final = 8
"""Consecutive slots in which a name may be. With half of the slots in use, 99 % of the names find one."""

BYTES_PER_SLOT: Final = 64
"""Bytes of the memory for each slot, so that the slots take an eighth."""

CELL_SHARE: Final = 64
"""One cell may take this part of the memory, so that a few large values do not displace the rest."""

SIZE_MIN: Final = 4096
SIZE_MAX: Final = 1 << 30
"""Bytes of the memory. The fields of a slot hold no larger position or length."""

TURNS: Final = 8
"""While the read keys do not fit, one in this many reads is published; see `recent.TURNS`."""

BATCH_KEYS_MAX: Final = 48
"""Keys of one owner up to which a batch uses cells. In Python, a request for more is cheaper."""


def name_prefix(map_name: str) -> bytes:
    """Return the bytes that precede an encoded key in the name of its cell."""
    return map_name.encode() + b"\xff"  # UTF-8 never contains this byte.


class CellReader:
    """Reads the cells of one owner. Thread-safe.

    Args:
        memory: the block that a `CellWriter` has prepared.
        now: reads the owner's monotonic clock.
    """

    __slots__ = ("_held", "_memory", "_salt", "_slot_count", "_words", "now")

    def __init__(self, memory: Memory, now: Callable[[], float]) -> None:
        self._memory = memory
        self._words = words = memoryview(memory).cast("Q")
        self._held, self._salt, self._slot_count = words[HELD], words[SALT], words[SLOT_COUNT]
        self.now = now

    def read(self, name: bytes, /) -> tuple[bytes, int, int, float] | None:
        """Return the fields of the `Entry` of a name, or None if only the owner can tell."""
        words, clock = self._words, self.now
        now, lease = clock(), words[LEASE]
        if words[MUTEX] != self._held or now * 1000 >= lease >> TERM_BITS:
            return None
        hashed = xxh3_64_intdigest(name, self._salt)
        first = at = SLOTS + hashed % self._slot_count
        tag = hashed >> TAG_SHIFT
        while (slot := words[at]) >> TAG_SHIFT != tag:
            at += 1
            if not slot or at == first + PROBES:
                return None
        position = slot & POSITION_MASK
        start = (position + 1) * WORD
        body = self._memory[start : start + (slot >> LENGTH_SHIFT & LENGTH_MASK)]
        if xxh3_64_intdigest(body, self._salt ^ lease & TERM_MASK) != words[position]:
            return None
        expires_at, hlc, origin, name_bytes = HEAD.unpack_from(body)
        end = HEAD_BYTES + name_bytes
        if now >= expires_at or body[HEAD_BYTES:end] != name:
            return None
        # A simulated memory gives a `bytearray`. The sum converts it, and is faster than `bytes()`.
        return b"" + body[end:], hlc, origin, expires_at

    def read_all(self, names: Iterable[bytes], /) -> list[bytes] | None:
        """Return the values that the names had at one instant, or None if only the owner can tell.

        If no cell was published during the call, each cell that was read was valid when the call began.
        """
        published, values = self._words[PUBLISHED], []
        for name in names:
            if (fields := self.read(name)) is None:
                return None
            values.append(fields[0])
        return values if published == self._words[PUBLISHED] else None


class CellWriter:
    """Publishes and withdraws the entries of one owner. Cells are appended until the memory is full.

    Args:
        memory: zeroed whole words, from `SIZE_MIN` to `SIZE_MAX` bytes, that begin with a held mutex.
        salt: 64 random bits, so that a stored value cannot imitate a cell.
    """

    def __init__(self, memory: Memory, salt: int) -> None:
        self._memory = memory
        self._words = words = memoryview(memory).cast("Q")
        self._salt = salt
        self._slot_count = len(memory) // BYTES_PER_SLOT
        words[HELD], words[SALT], words[SLOT_COUNT] = words[MUTEX], salt, self._slot_count
        self._first = self._next = SLOTS + self._slot_count + PROBES
        """Positions of the first cell and of the next one."""
        self._body_bytes_max = len(memory) // CELL_SHARE
        self._positions: dict[str, dict[bytes, int]] = {}
        """The valid cells, by map and key."""
        self._term = self._ends_at_ms = 0
        self._appended = self._passed = 0
        self._turns = 1
        self.overflows = 0
        """How often the memory was full."""

    @property
    def used_bytes(self) -> int:
        """Bytes of the cells of this term, including withdrawn ones."""
        return (self._next - self._first) * WORD

    def extend(self, until: float) -> None:
        """Let readers use the cells until this instant."""
        self._ends_at_ms = int(until * 1000)
        self._words[LEASE] = self._ends_at_ms << TERM_BITS | self._term

    def publish(self, map_name: str, key: bytes, entry: Entry) -> bool:
        """Offer a confirmed entry of a served partition; return whether it got a new cell."""
        value = entry.value
        if value is None or key in self._positions.get(map_name, ()):
            return False
        self._passed += 1
        if self._passed % self._turns:
            return False
        name = name_prefix(map_name) + key
        length = HEAD_BYTES + len(name) + len(value)
        if length >= self._body_bytes_max:
            return False
        size = 1 + -(-length // WORD)
        if self._next + size > len(self._words) or 2 * self._appended >= self._slot_count:
            self._overflow()
        hashed = xxh3_64_intdigest(name, self._salt)
        at = self._slot_for(hashed)
        if at is None:
            return False
        body = HEAD.pack(entry.expires_at, entry.hlc, entry.origin, len(name)) + name + value
        position, start = self._next, (self._next + 1) * WORD
        self._positions.setdefault(map_name, {})[key] = position
        self._next += size
        self._appended += 1
        self._words[PUBLISHED] += 1  # Before the cell becomes valid; see `read_all`.
        self._memory[start : start + length] = body
        self._words[position] = xxh3_64_intdigest(body, self._salt ^ self._term)
        self._words[at] = hashed >> TAG_SHIFT << TAG_SHIFT | length << LENGTH_SHIFT | position
        return True

    def _slot_for(self, hashed: int) -> int | None:
        first = SLOTS + hashed % self._slot_count
        for at in range(first, first + PROBES):
            slot = self._words[at]
            if not slot or slot >> TAG_SHIFT == hashed >> TAG_SHIFT:
                return at
        return None

    def _overflow(self) -> None:
        """Start again. If most cells were withdrawn, writes have filled the memory, and the keys do fit."""
        valid = sum(map(len, self._positions.values()))
        self._turns = TURNS if 2 * valid > self._appended else 1
        self.overflows += 1
        self.clear()

    def withdraw(self, map_name: str, key: bytes) -> None:
        """Invalidate the cell of a key whose entry is about to change."""
        positions = self._positions.get(map_name)
        if positions and (position := positions.pop(key, 0)):
            self._words[position] = 0

    def clear(self) -> None:
        """Invalidate all cells."""
        if not self._appended:
            return
        self._term = self._term + 1 & TERM_MASK
        self._words[LEASE] = self._ends_at_ms << TERM_BITS | self._term
        self._memory[SLOTS * WORD : self._first * WORD] = bytes((self._first - SLOTS) * WORD)
        self._positions.clear()
        self._next, self._appended = self._first, 0
