"""The files by which the workers of a host and their member find each other. They lie beside its store.

    member.lock       locked by the member while its process lives
    member.json       the `Card`, locked by the process that has written it
    member.retire     the id of a member that is asked to make way for a successor
    member.rest       asks the process of a host's ports to leave the store until it needs that again
    workers-DIGEST    locked, shared, by each worker that has those settings
    member.pipe, member.log, member.stderr    see `logs.py`

No process signals another, because containers that share these files need not share process ids.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from cache.cluster.hosting.settings import Summary
from cache.cluster.ids import Address, MemberId
from cache.errors import ConfigError
from cache.runtime.logs import GuardedLogger
from cache.runtime.system.locks import lock_file, unlock_file
from cache.store.folder import Place, end, require_flushed

logger = GuardedLogger(__name__)

LOCK: Final = "member.lock"
CARD: Final = "member.json"
RETIRE: Final = "member.retire"
REST: Final = "member.rest"
STDERR: Final = "member.stderr"
WORKERS: Final = "workers-"

RETIRE_PATIENCE: Final = 10.0
RETIRE_POLL_INTERVAL: Final = 0.02


class Card(msgspec.Struct, frozen=True):
    """The description that a member gives the workers of itself. It stays when the member has ended."""

    id: str
    pid: int
    summary: Summary
    is_supervised: bool
    """Whether it is a `cache node`, which no worker replaces."""
    state: Literal["starting", "serving", "closing", "drained", "failed"] = "starting"
    member: MemberId = MemberId("")
    address: Address = Address("")
    """Where other hosts reach it."""
    local: Address = Address("")
    """Where this host reaches it. Behind NAT, a host may not reach the address that it advertises."""
    votes: bool = False
    """Whether `peers` lists this host, which gives it a vote in the Raft groups."""
    resp_address: Address | None = None
    http_address: Address | None = None
    error: bytes = b""
    """Why its start has failed, see `pack_error`."""


class MemberFiles:
    """The folder of the member whose store is at `place`."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self._published: int | None = None

    @property
    def folder(self) -> Path:
        """That folder."""
        return self.place.meeting

    def make(self) -> None:
        """Create the folder, or raise `ConfigError` unless it is private."""
        self.place.make_meeting()

    def open(self, name: str) -> int:
        """Return the descriptor of a file to be locked."""
        self.make()
        return os.open(self.folder / name, os.O_RDWR | os.O_CREAT, 0o600)

    def is_current(self, descriptor: int) -> bool:
        """Return whether others can still find a file of `open`. A cleaner may have removed it."""
        return os.fstat(descriptor).st_nlink > 0

    def is_running(self) -> bool:
        """Return whether the member's process lives, even if it is paused."""
        return _is_locked(self.folder / LOCK, by_several=False)

    def has_workers(self, digest: str = "*") -> bool:
        """Return whether a worker with those settings lives, by default with any."""
        return any(_is_locked(one, by_several=True) for one in self.folder.glob(WORKERS + digest))

    def card(self) -> Card | None:
        """Return the card that was published last. Its member may have ended."""
        try:
            return msgspec.json.decode((self.folder / CARD).read_bytes(), type=Card)
        except (FileNotFoundError, msgspec.DecodeError):
            return None

    def running_card(self) -> Card | None:
        """Return the card if its member lives. A process that has just got the lock has none yet."""
        with (
            suppress(FileNotFoundError, msgspec.DecodeError),
            (self.folder / CARD).open("rb") as file,
        ):
            if lock_file(file, shared=True):
                if self.is_current(file.fileno()):
                    return None
                return self.running_card()  # Its member has just replaced it.
            return msgspec.json.decode(file.read(), type=Card)
        return None

    def publish(self, card: Card) -> None:
        """Replace the card. Only the holder of the lock may."""
        draft = self.folder / f"{CARD}-new"
        draft.write_bytes(msgspec.json.encode(card))
        earlier, self._published = self._published, os.open(draft, os.O_RDONLY)
        lock_file(self._published)
        draft.replace(self.folder / CARD)
        if earlier is not None:
            os.close(earlier)

    def ask_to_retire(self, card: Card) -> None:
        """Ask a member to close, and to leave its entries in the store."""
        (self.folder / RETIRE).write_text(card.id)

    def must_retire(self, card: Card) -> bool:
        """Return whether `ask_to_retire` was called for that member."""
        with suppress(OSError):
            return (self.folder / RETIRE).read_text() == card.id
        return False

    def ask_to_rest(self) -> None:
        """Ask the process of a host's ports to leave the store, until `note_rested`."""
        (self.folder / REST).touch(0o600)

    def must_rest(self) -> bool:
        """Return whether `ask_to_rest` has had no answer."""
        return (self.folder / REST).exists()

    def note_rested(self) -> None:
        """Answer `ask_to_rest`."""
        (self.folder / REST).unlink(missing_ok=True)

    def end_unless_used(self) -> bool:
        """End the process unless workers or an operator keep it. Return whether none runs now."""
        deadline = time.monotonic() + RETIRE_PATIENCE
        while self.has_workers() or self.is_running():
            card = self.running_card()
            if self.has_workers() or (card and card.is_supervised) or time.monotonic() > deadline:
                return False
            if card is not None:
                self.ask_to_retire(card)
            time.sleep(RETIRE_POLL_INTERVAL)
        return True

    def yield_to_one_host(self) -> None:
        """End a member without workers and drop its store, because this name now runs without `peers`.

        Raises:
            ConfigError: the member is in use, or has writes that their database lacks.
        """
        if not self.end_unless_used():
            raise ConfigError(
                f"processes with peers= serve this name from the store in {self.folder}, and would"
                " not see this one's writes. Give all processes the same URL, or stop those first"
            )
        for home in self.place.homes():
            require_flushed(home, "removing peers")
        for home in self.place.homes():
            if end(home):  # It would bring back old values once `peers` is added again.
                logger.warning("store.dropped folder=%s: this name now runs without peers", home)

    def last_output(self) -> str:
        """Return the last line that a member's process has printed, as when an import has failed."""
        with suppress(OSError):
            return (self.folder / STDERR).read_text(errors="replace").strip().rpartition("\n")[2]
        return ""


def _is_locked(path: Path, *, by_several: bool) -> bool:
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return False
    try:
        return not lock_file(descriptor, shared=not by_several)
    finally:
        unlock_file(descriptor)  # Another thread may have forked meanwhile.
        os.close(descriptor)
