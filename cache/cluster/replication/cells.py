"""`Cells`: a few words for each partition, which a member shares with its workers and its successor."""

from __future__ import annotations

import mmap
from pathlib import Path
from typing import Final

from cache.store.addresses import SLOTS

FILE: Final = "partitions-1"
"""The name of the file in a store's folder, with the version of its format."""

SIZE: Final = 64 + 33 * SLOTS

COUNT, EFFECTIVE, USED = range(3)
"""Indexes of `Cells.numbers`: the number of partitions, the id of the last table that took effect, and
`Shelf.is_used`."""


class Cells:
    """Views of the words. Without a path, the memory is private."""

    def __init__(self, path: Path | None = None) -> None:
        if path is None:
            memory = mmap.mmap(-1, SIZE, mmap.MAP_PRIVATE)
        else:
            with path.open("r+b") as file:
                memory = mmap.mmap(file.fileno(), SIZE)
        whole = memoryview(memory)
        columns = (whole[64 + start * SLOTS :][: 8 * SLOTS] for start in range(0, 40, 8))
        self.numbers = whole[:64].cast("q")
        self.readable = next(columns).cast("d")
        """The store's time until which its rows may be read. It is 0 while a write is not confirmed."""
        self.epochs = next(columns).cast("q")
        self.positions = next(columns).cast("q")
        """The epoch and the number of the last record."""
        self.born = next(columns).cast("q")
        """The `Row.born` of the rows, or 0 without any."""
        self.doubts = next(columns)
        """1 while the rows may be ahead of the last record."""

    @classmethod
    def create(cls, path: Path) -> Cells:
        """Open the file, and make it first if necessary. Only the member does this."""
        if not path.exists():
            draft = path.with_name("partitions-new")
            draft.touch(0o600)
            draft.write_bytes(bytes(SIZE))  # A hole would crash its writer on a full disk.
            draft.replace(path)
        return cls(path)

    def end_reads(self) -> None:
        """Keep everybody from reading the rows directly."""
        self.readable.cast("B")[: 8 * self.numbers[COUNT]] = bytes(8 * self.numbers[COUNT])
