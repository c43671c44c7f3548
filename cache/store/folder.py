"""Finds, begins, joins and ends the files of a store.

    NAME.store.NAMESPACE/     in `directory`, or in the user's folder below /dev/shm or /tmp
      kept -> …               with `data_dir`: the link to the folder that has the following instead
      header                  see `header.py`
      life-ID/seats           see `seats.py`
      life-ID/reserve         see `reserve.py`
      life-ID/SHARD.GENERATION/rows.sqlite
      life-ID/SHARD.GENERATION/large/NUMBER   see `large_values.py`

A *life* of the store ends when its header is removed. The next one begins empty.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Container, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Final

from cache.errors import ConfigError, UnavailableError
from cache.runtime.clock import SystemClock
from cache.runtime.logs import GuardedLogger
from cache.runtime.system import machine
from cache.runtime.system.files import (
    make_link,
    open_file,
    read_at,
    read_link,
    remove_file,
    size_at,
    sync_file,
    sync_folder,
)
from cache.runtime.system.locks import lock_file, open_folder, unlock_file
from cache.runtime.system.users import user_id
from cache.store.header import (
    BOOTED_AT,
    BORN_AT,
    CHANGED,
    FIRST_LINE,
    FORMAT,
    LIFE,
    LIFETIME,
    ORIGIN,
    SEALED,
    SIZE,
    USED_AT,
    Header,
)
from cache.store.private import (
    make_kept_folder,
    make_meeting_folder,
    make_private_folder,
    meeting_folder,
)
from cache.store.reserve import Reserve
from cache.store.seats import Seats
from cache.store.shards import BusyError, create_shards, has_queued_writes, remove_entries

logger = GuardedLogger(__name__)

OPEN_PATIENCE: Final = 30.0
"""Seconds to wait for a process that begins or seals the files. It may be importing a million entries."""

CLOCK_DRIFT_MAX: Final = 60.0
"""On a system without boot ids, clocks that have moved further apart than this show a reboot."""


@dataclass(frozen=True, slots=True)
class Place:
    """The folders of one application's store."""

    found: Path
    """The `meeting` of the user who has opened the cache."""
    kept: Path | None
    """The folder that outlasts a reboot, if this process has one."""
    lifetime: float | None
    """Seconds for which the store stays unopened. With None it ends with its last process."""
    is_visit: bool = False
    """Whether this process only looks in. It then begins no store, and leaves its lifetime alone."""
    states_lifetime: bool = True
    """Whether `lifetime` replaces that of running processes. The default does not."""
    user: int | None = None
    """That user, unless the folder is the same for all."""
    data_dir: Path | None = None

    @classmethod
    def of(
        cls, app: str, directory: str | Path | None, kept: str | None, lifetime: float | None
    ) -> Place:
        """Return the place for the options `directory`, `dump_dir` or `data_dir`, and `dump_lifetime`."""
        data_dir = None if kept is None else Path(kept) / app
        root = Path(directory) if directory else meeting_folder(data_dir)
        return cls(
            root / f"{app}.store{machine.network_namespace()}",
            data_dir / "store" if data_dir and lifetime is not None else None,
            lifetime,
            user=None if directory else user_id(),
            data_dir=data_dir,
        )

    @property
    def meeting(self) -> Path:
        """The folder that all processes find, whatever their other settings.

        It is that of the present user, because a server may change its user after loading the application.
        """
        if self.user in (None, user_id()):
            return self.found
        return meeting_folder(self.data_dir) / self.found.name

    def of_member(self) -> Place:
        """Return the place of the same application's store when it runs on several hosts."""
        app, _, namespace = self.found.name.rpartition(".store")
        found = self.found.with_name(f"{app}.store-cluster{namespace}")
        return replace(self, found=found, kept=self.kept and self.kept.parent / "cluster/store")

    def of_ports(self) -> Place:
        """Return the place of the process with this store's ports. It has no store of its own."""
        app, _, namespace = self.found.name.rpartition(".store")
        return replace(self, found=self.found.with_name(f"{app}.ports{namespace}"), kept=None)

    def make_meeting(self) -> None:
        """Create `meeting`, or raise `ConfigError` unless it is private."""
        make_meeting_folder(self.meeting.parent, self.data_dir)
        make_private_folder(self.meeting)

    def accepts(self, home: Path) -> bool:
        """Return whether files in a folder meet these settings."""
        is_there = self.kept is None or self.kept.resolve() == home
        return is_there and (self.lifetime is not None or machine.is_in_memory(home))

    def home(self) -> Path:
        """Return the folder that has the files now."""
        kept = read_link(self.meeting / "kept")
        return (kept if kept is not None and kept.is_dir() else self.meeting).resolve()

    def homes(self) -> set[Path]:
        """Return the folders that can have files. A reboot removes the link to the kept one."""
        return {self.home(), (self.kept or self.meeting).resolve()}


class Life:
    """One process's hold on one life of a store.

    Raises:
        FileNotFoundError: there is no header, or it is damaged.
        ConfigError: another release wrote it.
    """

    def __init__(self, home: Path, name: str = "header") -> None:
        self.home = home
        self._clock_offset = machine.clock_offset()
        self._spared: dict[Path, int] = {}
        self._descriptor = open_file(home / name, os.O_RDWR)
        try:
            line = read_at(self._descriptor, 64, 0).rstrip(b"\0")
            if line.startswith(FORMAT) and line != FIRST_LINE:
                raise ConfigError(
                    f"{home} has the store of another release of cachegrid; run that release in this"
                    " process, or stop the others and remove that folder"
                )
            self._opened = os.fstat(self._descriptor)
            if line != FIRST_LINE or self._opened.st_size != SIZE:
                raise FileNotFoundError(home / name)
            self.header = Header(self._descriptor)
            self.folder = home / f"life-{self.header.numbers[LIFE]:x}"
            self.reserve = Reserve(self.folder, self.header)
            self.seats = Seats(self.folder / "seats", self.header)
        except BaseException:
            os.close(self._descriptor)
            raise

    @property
    def is_kept(self) -> bool:
        """Whether the files lie in `data_dir` or `dump_dir`."""
        return self.home.name == "store"

    @cached_property
    def is_in_memory(self) -> bool:
        """Whether the files lie in a file system in memory."""
        with suppress(FileNotFoundError):
            return machine.is_in_memory(self.home)
        return False

    @property
    def origin(self) -> float:
        """The store's time minus this process's monotonic clock.

        The store's time begins as the wall clock, and never jumps while the machine runs.
        """
        return self.header.times[ORIGIN] - self._clock_offset

    def state_lifetime(self, place: Place) -> None:
        """Replace the lifetime that running processes have given the store, if `place` has its own."""
        if place.states_lifetime and not place.is_visit:
            self.header.times[LIFETIME] = place.lifetime or 0.0

    def keep_cleaners_away(self, place: Place) -> None:
        """Lock the folders above the files, because systemd-tmpfiles skips a folder that has a lock.

        That fails while it is at work there, so call this again from time to time.
        """
        kept = [self.home.parent] if self.is_kept else []
        for folder in (place.meeting.parent, *kept):
            with suppress(OSError):  # `is_current` notices a removal.
                if folder not in self._spared:
                    self._spared[folder] = open_folder(folder)
                lock_file(self._spared[folder], shared=True)

    def is_current(self) -> bool:
        """Return whether this life has not ended."""
        if self._descriptor < 0:
            return False
        size = size_at(self._descriptor, self._opened, self.home / "header")
        return size == SIZE and self.header.is_valid

    def why_worthless(self) -> str | None:
        """Return why the files of a store that nobody has open must go, or None."""
        times, is_sealed = self.header.times, self.header.numbers[SEALED]
        now = self.origin + SystemClock.monotonic()
        if self.is_of_another_boot():
            if not is_sealed:
                return "the machine has restarted while it was in use"
            now = time.time()
        if now - times[USED_AT] >= times[LIFETIME]:
            return "nobody has used it for its dump_lifetime"
        return None

    def is_of_another_boot(self) -> bool:
        """Return whether the machine has restarted since the files were used."""
        if boot := _boot():
            return self.header.boot != boot
        now = SystemClock.monotonic()
        drift = time.time() - now - (self.header.numbers[BOOTED_AT] or self.origin)
        has_gone_back = self.origin + now < self.header.times[USED_AT] - 1
        return bool(self.header.boot) or has_gone_back or abs(drift) > CLOCK_DRIFT_MAX

    def note_clocks(self) -> None:
        """Follow the wall clock, so that only what it does while nobody runs can pass for a reboot."""
        self.header.numbers[BOOTED_AT] = max(0, int(time.time() - SystemClock.monotonic()))

    def begin_boot(self) -> None:
        """Start the store's time in this boot. It does not go back."""
        times = self.header.times
        now = times[USED_AT] = max(time.time(), times[USED_AT])
        times[ORIGIN] = now - SystemClock.monotonic() + machine.clock_offset()
        self.header.begin_boot(_boot())
        self.note_clocks()

    def set_sealed(self, *, is_sealed: bool) -> None:
        """Record on the disk whether all files are flushed. The caller is alone, and has no connection."""
        if is_sealed:
            for path in (*self.folder.rglob("*"), self.folder, self.home):
                if path.name != "seats":
                    sync_folder(path) if path.is_dir() else sync_file(path)
            self.header.memory.flush()
        self.header.numbers[SEALED] = is_sealed
        self.header.memory.flush()

    def leave(self) -> None:
        """Close. The last process seals a store that is kept, and removes one without a lifetime."""
        try:
            with suppress(OSError):  # A store that is not sealed is only forgotten at a reboot.
                if self.is_current() and self.seats.be_alone():
                    if self.header.times[LIFETIME] == 0:
                        _remove(self.home, self.folder)
                    elif self.is_kept:
                        self.set_sealed(is_sealed=True)
        finally:
            self.close()

    def close(self) -> None:
        """Close without touching the files, as a forked child must."""
        self.seats.close()
        while self._spared:
            os.close(self._spared.popitem()[1])
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


def _boot() -> bytes:
    return machine.boot_id().encode()


Prepare = Callable[[Life, bool], list[Path]]
"""Called before the first process uses a life, and told whether the store has never served. Returns the files
that it has imported, which are removed once the store has begun."""


def join(place: Place, prepare: Prepare, in_use: Container[Path]) -> Life:
    """Take a seat in the store, and begin it if necessary. `in_use` has this process's other homes.

    Raises:
        BusyError: another process is beginning or sealing the files.
        ConfigError: the folder is not private, or cannot serve these settings.
        UnavailableError: a visitor finds no store.
        OSError: the files cannot be made.
    """
    if place.is_visit and not place.meeting.is_dir():
        raise UnavailableError(f"there is no store in {place.meeting}; start the application first")
    place.make_meeting()
    if place.kept is not None:
        make_kept_folder(place.kept)
    home = place.home() if place.kept is None else place.kept.resolve()
    if home in in_use:
        raise ConfigError(f"{home}: this process has it open with another directory=; use one URL")
    if not place.accepts(home):
        raise ConfigError(
            f"dump_lifetime=none keeps entries off the disk, but {home} is on one; give directory= a"
            " folder in a tmpfs, such as a /dev/shm of 1 GiB or more"
        )
    if home == place.home() and (life := _join_running(home)) is not None:
        return life
    with _guarded(place.meeting):
        if place.kept is None:
            return _join_stopped(place.home(), place, prepare)
        with _guarded(home):
            has_served = _link(place, home)
            return _join_stopped(home, place, prepare, has_served=has_served)


def is_in_use(home: Path) -> bool:
    """Return whether a process has the store open."""
    try:
        life = Life(home)
    except (FileNotFoundError, NotADirectoryError):
        return False
    try:
        return life.seats.is_anyone_seated()
    finally:
        life.close()


def require_flushed(home: Path, option: str) -> None:
    """Raise `ConfigError` if ending a store would lose writes. This process must not have it open."""
    if any(map(has_queued_writes, home.glob("life-*"))):
        raise ConfigError(
            f"the store in {home} has writes that their database lacks; run the application without"
            f" {option} until it has taken them"
        )


def end(home: Path) -> bool:
    """End the life of a store, and return whether it had one. Its processes move to the next."""
    had_life = (home / "header").exists()
    if home.is_dir():
        _remove(home, *home.glob("life-*"))
    return had_life


def _remove(home: Path, *lives: Path) -> None:
    remove_file(home / "header")
    for removed in home.glob("header.*"):
        with suppress(OSError):
            removed.unlink()
    for folder in lives:
        shutil.rmtree(folder, ignore_errors=True)


def _join_running(home: Path) -> Life | None:
    """Take a seat beside a running process. This takes no lock that a paused process could hold."""
    try:
        life = Life(home)
    except FileNotFoundError:
        return None
    try:
        if life.seats.enter() and life.seats.is_anyone_seated():
            if life.header.boot != _boot():
                raise ConfigError(
                    f"{home} is in use on another machine; give each host its own data_dir"
                )
            life.seats.sit()
            return life
    except BaseException:
        life.close()
        raise
    life.close()
    return None


@contextmanager
def _guarded(folder: Path) -> Iterator[None]:
    descriptor = open_folder(folder)
    try:
        if not lock_file(descriptor):
            raise BusyError(f"another process is opening {folder}", OPEN_PATIENCE)
        yield
    finally:
        unlock_file(descriptor)  # A forked child may have the descriptor, too.
        os.close(descriptor)


def _link(place: Place, kept: Path) -> bool:
    """Lead all processes to the kept folder. Return whether a store has served elsewhere meanwhile."""
    earlier, link = place.home(), place.meeting / "kept"
    if earlier == kept:
        return False
    if earlier != place.meeting.resolve() and is_in_use(earlier):
        raise ConfigError(
            f"running processes keep this cache in {earlier}, not in {kept}; give all of them the same"
            " data_dir and dump_dir, or stop them first"
        )
    require_flushed(earlier, "data_dir and dump_dir")
    if has_served := _was_changed(earlier):  # It may have deleted what the kept files still have.
        logger.warning("store.dropped folder=%s: the cache has run in %s since", kept, earlier)
        if is_in_use(kept) or not all(map(remove_entries, kept.glob("life-*"))):
            end(kept)
    end(earlier)
    link.unlink(missing_ok=True)
    make_link(link, kept)
    return has_served


def _was_changed(home: Path) -> bool:
    try:
        with closing(Life(home)) as life:
            return bool(life.header.numbers[CHANGED])
    except FileNotFoundError:
        return any(home.glob("life-*/served"))


def _join_stopped(home: Path, place: Place, prepare: Prepare, *, has_served: bool = False) -> Life:
    if (life := _join_running(home) or _resume(home, place, prepare)) is not None:
        return life
    if place.is_visit:
        raise UnavailableError(f"the store in {home} has ended; start the application first")
    has_served = any(home.glob("life-*/served")) or has_served
    end(home)
    _remove_unused(place.meeting)
    return _begin(home, place, prepare, is_first=not has_served)


def _resume(home: Path, place: Place, prepare: Prepare) -> Life | None:
    try:
        life = Life(home)
    except FileNotFoundError:
        if any(home.glob("life-*/served")):
            logger.warning("store.dropped folder=%s: its header is damaged or gone", home)
        return None
    try:
        if not life.seats.be_alone():
            raise BusyError(f"another process is opening or closing {home}", OPEN_PATIENCE)
        if (reason := life.why_worthless()) is not None:
            if life.header.times[LIFETIME]:
                logger.warning("store.dropped folder=%s: %s", home, reason)
            life.close()
            return None
        if life.is_of_another_boot():
            life.begin_boot()
        if life.header.numbers[SEALED]:
            life.set_sealed(is_sealed=False)
        if not place.is_visit:
            life.header.times[LIFETIME] = place.lifetime or 0.0
        life.seats.sit()
        prepare(life, False)
        life.seats.admit()
    except BaseException:
        life.close()
        raise
    return life


def _begin(home: Path, place: Place, prepare: Prepare, *, is_first: bool) -> Life:
    number = int.from_bytes(os.urandom(6))
    folder, draft = home / f"life-{number:x}", home / "header-new"
    folder.mkdir(0o700)
    (folder / "seats").touch(0o600)
    remove_file(draft)
    draft.touch(0o600)
    with draft.open("r+b") as file:
        file.write(FIRST_LINE.ljust(SIZE, b"\0"))  # A hole would crash its writer on a full disk.
        file.flush()
        Header(file.fileno()).numbers[LIFE] = number
    life = Life(home, draft.name)
    try:
        life.begin_boot()
        times = life.header.times
        times[BORN_AT], times[LIFETIME] = times[USED_AT], place.lifetime or 0.0
        create_shards(folder)
        life.seats.enter()
        life.seats.sit()
        imported = prepare(life, is_first)
        (folder / "served").touch(0o600)
        draft.rename(home / "header")
        for path in imported:  # A later store would bring back what this one deletes.
            path.unlink(missing_ok=True)
    except BaseException:
        life.close()
        shutil.rmtree(folder, ignore_errors=True)
        remove_file(draft)
        raise
    return life


def _remove_unused(own: Path) -> None:
    """Remove the stores beside this one whose lifetime is over. Each new container leaves one."""
    for home in own.parent.glob("*.store*/"):
        if home == own:
            continue
        with suppress(OSError, ConfigError, BusyError), _guarded(home):
            life = Life(home)
            try:
                if life.seats.be_alone() and life.why_worthless():
                    end(home)
            finally:
                life.close()
