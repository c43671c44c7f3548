"""The files by which the members of a host know of each other. All methods block.

    <member>.member   the member's heartbeat, locked while its process runs
    secret            authenticates the connections between members

The system releases the lock however the process ends, so a death is known at once. A paused process keeps
the lock, but its heartbeat stops.
"""

from __future__ import annotations

import os
import secrets
import struct
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from cache.cluster.config.cluster import SECRET_LENGTH_MIN
from cache.cluster.ids import Address
from cache.durable.host.entries import Heartbeat
from cache.durable.host.files import DRAFT, publish
from cache.durable.placement import Offer, Profile, Rank
from cache.errors import ConfigError
from cache.file_locks import lock_file
from cache.store.private import read_private, write_private

SUFFIX: Final = ".member"
_HEAD: Final = struct.Struct(">QBB")
"""The count, rank and weight of a heartbeat. The rest never changes, so no read tears it."""

_RESTS: Final = msgspec.msgpack.Decoder(tuple[Address, Profile])


class MemberFiles:
    """Publishes the heartbeat of `member`, and reads those of all members."""

    def __init__(self, folder: Path, member: str) -> None:
        self._folder = folder
        self._member = member
        self._file: int | None = None
        self._is_closed = False
        self._lock = threading.Lock()
        """Orders `beat` and `close`, because the thread of a cancelled `beat` runs on."""

    def secret(self) -> str:
        """Return the secret of this folder. The first member creates it."""
        path = self._folder / "secret"
        if not path.exists():
            publish(path, [secrets.token_hex(32).encode()])
        secret = read_private(path)
        if len(secret) < SECRET_LENGTH_MIN or not secret.strip().isprintable():
            raise ConfigError(f"{path} is damaged; stop all workers, and remove it")
        return secret

    def beat(self, heartbeat: Heartbeat) -> None:
        """Publish this member's heartbeat, unless it is closed. Create its file if that is missing."""
        with self._lock:
            if not self._is_closed:
                self._write(heartbeat)

    def _write(self, heartbeat: Heartbeat) -> None:
        offer = heartbeat.offer
        rest = msgspec.msgpack.encode((offer.address, offer.profile))
        data = _HEAD.pack(heartbeat.count, offer.rank, offer.weight) + rest
        if self._file is not None and os.fstat(self._file).st_nlink:
            os.pwrite(self._file, data, 0)
            return
        self.close_inherited()
        draft = self._folder / f"{self._member}{DRAFT}"
        draft.unlink(missing_ok=True)
        file = write_private(draft, "")
        try:
            lock_file(file)  # Before the rename, because an unlocked file counts as dead.
            os.pwrite(file, data, 0)
            draft.rename(draft.with_suffix(SUFFIX))
        except OSError:
            os.close(file)
            raise
        self._file = file

    def living(self) -> dict[str, Heartbeat]:
        """Return the heartbeats of the members whose processes live. Remove the files of the others."""
        found = {}
        for name in sorted(os.listdir(self._folder)):  # noqa: PTH208  # Only names.
            if name.endswith(SUFFIX):
                member = name.removesuffix(SUFFIX)
                with suppress(FileNotFoundError), (self._folder / name).open("rb", 0) as file:
                    if lock_file(file, shared=True):
                        self._remove(member)
                    else:
                        data = file.read()
                        count, rank, weight = _HEAD.unpack_from(data)
                        address, profile = _RESTS.decode(data[_HEAD.size :])
                        found[member] = Heartbeat(
                            Offer(address, Rank(rank), weight, profile), count
                        )
        return found

    def close(self) -> None:
        """Withdraw this member. Idempotent."""
        with self._lock:
            self._is_closed = True
            with suppress(OSError):
                self._remove(self._member)
            self.close_inherited()

    def close_inherited(self) -> None:
        """Close this member's file. A forked child must do so, or its parent would seem to live on."""
        file, self._file = self._file, None
        if file is not None:
            os.close(file)

    def _remove(self, member: str) -> None:
        (self._folder / f"{member}{SUFFIX}").unlink(missing_ok=True)
