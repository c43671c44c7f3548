"""`Cells`: a few words for each partition, which a member shares with its workers and its successor."""

from __future__ import annotations

import mmap
from pathlib import Path
from typing import Final

from cache.cluster.replication import read_leases
from cache.cluster.replication.read_leases import ReadLeases
from cache.runtime.system.files import private_memory
from cache.store.addresses import SLOTS
from cache.store.header import VOIDS, Header

FILE: Final = "partitions-1"
LEASES: Final = "leases-1-"
"""The names of the files in a store's folder, with the versions of their formats."""

SIZE: Final = 64 + 33 * SLOTS

COUNT, EFFECTIVE, VOIDS_SEEN, PROMISED = 0, 1, 3, 4
"""Indexes of `Cells.numbers`: the number of partitions, the id of the last table that took effect,
the count of lost files that the member knows of, and `MemberStore.promised`."""


class Cells:
    """Views of the words. Without a folder, the memory is private.

    Raises:
        FileNotFoundError: no member has made the files in this boot.
    """

    def __init__(self, header: Header, folder: Path | None = None) -> None:
        memory, leases = (_map(folder, name, size) for name, size in _files(header).items())
        self.leases = ReadLeases(leases)
        whole = memoryview(memory)
        columns = (whole[64 + start * SLOTS :][: 8 * SLOTS] for start in range(0, 40, 8))
        self.numbers = whole[:64].cast("q")
        self.readable = next(columns).cast("d")
        """The store's time until which its rows may be read. It is 0 while a write is not confirmed."""
        self.epochs = next(columns).cast("q")
        self.positions = next(columns).cast("q")
        """The epoch and the number of the last record."""
        self.creation_epoch = next(columns).cast("q")
        """The `Assignment.creation_epoch` of the rows, or 0 without any."""
        self.doubts = next(columns)
        """1 while the rows may be ahead of the last record."""

    @classmethod
    def create(cls, header: Header, folder: Path) -> Cells:
        """Open the files, and make them first if necessary. Only the member does this."""
        files = _files(header)
        for earlier in folder.glob(f"{LEASES}*"):
            if earlier.name not in files:
                earlier.unlink()
        for name, size in files.items():
            if not (folder / name).exists():
                draft = folder / "cells-new"
                draft.touch(0o600)
                draft.write_bytes(bytes(size))  # A hole would crash its writer on a full disk.
                draft.replace(folder / name)
        return cls(header, folder)

    def is_whole(self, header: Header) -> bool:
        """Return whether the store has lost no rows since a member last took note of that."""
        return header.numbers[VOIDS] == self.numbers[VOIDS_SEEN]

    def end_reads(self) -> None:
        """Keep everybody from reading the rows directly."""
        self.readable.cast("B")[: 8 * self.numbers[COUNT]] = bytes(8 * self.numbers[COUNT])


def _files(header: Header) -> dict[str, int]:
    """Return the size of each file. Leases are instants of one boot, so their file has its id."""
    return {FILE: SIZE, LEASES + header.boot.hex()[:32]: read_leases.SIZE}


def _map(folder: Path | None, name: str, size: int) -> mmap.mmap:
    if folder is None:
        return private_memory(size)
    with (folder / name).open("r+b") as file:
        return mmap.mmap(file.fileno(), size)
