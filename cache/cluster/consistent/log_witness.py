"""`LogWitness`: a file beside a shared log file that lists the records which any process has applied.

    seal, then one slot for each record     slot = checksum of the record, and its complement

A log cannot show that its own end is missing, and a changed record can look like a torn one. So a process
fills a record's slot before it applies the record, and every reader compares its records with the slots. All
processes write the same bytes to the same place, so they need no lock, and a late write undoes nothing.
A damaged slot counts as empty. The file is never flushed, so it is valid only until the next reboot.

**The seal** ends a damaged log file, in which readers might miss an end record. A process responds only if it
fills the slots and then finds no seal. A process replaces the file only if it finds the seal and then no
further slot. So the replacement has every record on which a response depended.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

_SLOT: Final = struct.Struct(">II")
_ONES: Final = 0xFFFFFFFF
_SEAL: Final = b"damaged\n"


class LogWitness:
    """Compares the records that one process reads with those that all have read. Creates a missing file."""

    def __init__(self, path: Path) -> None:
        self.file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self.has_more = False
        """Whether the last `confirm` found that a process has read a further record."""
        self.position = len(_SEAL)

    def confirm(self, records: Sequence[bytes]) -> int:
        """Fill the slots of the next records, until one contradicts its slot; return how many agree."""
        size = (len(records) + 1) * _SLOT.size
        found = os.pread(self.file, size, self.position).ljust(size, b"\0")
        known = [one if one ^ other == _ONES else None for one, other in _SLOT.iter_unpack(found)]
        slots = bytearray()
        for checksum, wanted in zip(map(crc32, records), known, strict=False):
            if wanted not in (None, checksum):
                break
            slots += _SLOT.pack(checksum, checksum ^ _ONES)
        if not found.startswith(slots):
            with suppress(OSError):  # The log has these records, so they count on a full disk too.
                os.pwrite(self.file, slots, self.position)
        self.position += len(slots)
        self.has_more = known[-1] is not None
        return len(slots) // _SLOT.size

    def seal(self) -> None:
        """Notify all processes that the log file is damaged."""
        os.pwrite(self.file, _SEAL, 0)

    def is_sealed(self) -> bool:
        """Return whether any process has found the log file damaged."""
        return os.pread(self.file, len(_SEAL), 0) == _SEAL

    def close(self) -> None:
        """Close the file."""
        os.close(self.file)
