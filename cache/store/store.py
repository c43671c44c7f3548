"""`Store`: a process's way into the store of one application, across forks and removals of its files."""

from __future__ import annotations

import atexit
import errno
import math
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from contextvars import Context
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

import apsw

from cache.errors import (
    CacheError,
    ClosedError,
    ConfigError,
    OverloadedError,
    RejectedError,
    UnavailableError,
)
from cache.runtime.clock import Clock, SystemClock
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.system import machine
from cache.runtime.system.files import release_mappings
from cache.runtime.system.users import user_id
from cache.runtime.threads import running_loop, singleton
from cache.store.addresses import SHARD_SHIFT, At, parts
from cache.store.counts import AddCalls, Tally
from cache.store.files import Files, Layout, Remembered
from cache.store.folder import Life, Place, join
from cache.store.header import (
    BORN_AT,
    CHANGED,
    LIFE,
    ORIGIN,
    READ_MASK,
    SETTINGS,
    SHARD_STAMPS,
    SHORT,
    STAMP_SHIFT,
    USED_AT,
)
from cache.store.large_values import LARGE_BYTES, remove_drafts
from cache.store.operation import Check, Operation
from cache.store.roster import Roster
from cache.store.settings import Statement
from cache.store.shards import BusyError
from cache.store.stating import AT, LimitIdleTimes, ReadSettings, StateSettings
from cache.values.codec import encode_key
from cache.values.entries import UNKNOWN
from cache.values.keys import Key, memory_of

logger = GuardedLogger(__name__)

R = TypeVar("R")
Lasting = TypeVar("Lasting", bound=Operation[Any])  # Any: of every result

TRUST_SECONDS: Final = 0.01
"""Seconds for which a process uses its files without checking that they still exist.

A new life serves only when it is this old, so no process reads the old files after a write to the new ones.
"""

REVIEW_SECONDS: Final = 1.0
"""Seconds between two checks of the free space, and of the processes whose settings are in force."""

LATE_SECONDS: Final = REVIEW_SECONDS + 2 * TRUST_SECONDS
"""Seconds after a review at which an event loop publishes the counts of the calls since."""

RECENT_BYTES_MAX: Final = 16 << 20
REMEMBERED_BYTES: Final = 300
"""The memory of a remembered row besides its key and value."""

LIMIT_MIN: Final = 1 << 20
NEW_STORE_BYTES: Final = 16 << 20

COUNT_SHARDS: Final = 3
"""Shards to which a process offers its counts in turn, so that it need not wait for a lock."""

_FORGOTTEN: Final[Remembered] = 0, 0, -math.inf, None
_NO_ROWS: Final[dict[str | bytes, Remembered]] = {}

Prepare = Callable[[Files, bool], list[Path]]
"""See `folder.Prepare`."""


class User(Protocol):
    """An opened cache."""

    tally: Tally

    def forked(self) -> None:
        """Note that this process is a forked child. This must not call the store."""


class _Thread(threading.local):
    is_inside = False


class Store:
    """The store at `place`, or with None a private one in memory. Nothing is opened before the first call.

    Use `Store.at`, because a process must have only one for each place.
    """

    def __init__(
        self,
        place: Place | None,
        prepare: Prepare | None = None,
        clock: Clock | None = None,
        layout: Layout | None = None,
    ) -> None:
        self.layout = layout or Layout()
        clock = clock or SystemClock()
        self.place = place
        self.recent_bytes_max = RECENT_BYTES_MAX
        self._prepare = prepare
        self.monotonic, self.wall = clock.monotonic, clock.wall
        self._thread = _Thread()
        self._opening = threading.RLock()
        """Guards `files` and all fields below."""
        self._upkeep_loop: object = None
        """The event loop that has a step of the upkeep in its queue."""
        self.files = self._new_files(None, clock.wall() - clock.monotonic())
        self.files.is_closed = place is not None
        self._users: dict[User, Statement] = {}
        self._settings_seen = -1
        self._review_at = -math.inf
        self._default_limit = self._user = 0
        self._unlimited: list[At] = []
        """The shards whose entries may be older than a `max_idle` that this process has brought."""
        self._held: list[threading.RLock] = []
        self._roster: Roster | None = None
        """Lists this process, unless it only visits the store or is its member."""
        watch(self, Store._after_fork, before=Store._before_fork, in_parent=Store._after_fork)

    @staticmethod
    def at(
        place: Place,
        prepare: Prepare | None = None,
        clock: Clock | None = None,
        layout: Layout | None = None,
    ) -> Store:
        """Return this process's store for a place."""
        stores: dict[Path, Store] = _stores()
        key = place.meeting.resolve()
        for store in list(stores.values()) if key not in stores and place.user is not None else ():
            if store.place and store.place.user not in (None, place.user):  # The user has changed.
                stores.setdefault(store.place.meeting.resolve(), store)
        return stores.get(key) or stores.setdefault(key, Store(place, prepare, clock, layout))

    def announce(self, place: Place) -> None:
        """List this process among the application's, once it opens the files or if a server is loading it."""
        if not place.is_visit:
            self._roster = Roster.at(place)
            self._roster.enter_if_loading(self)

    def enter(self, user: User, statement: Statement, place: Place | None = None) -> None:
        """Count a user of the store, and state its settings from the next call on."""
        self.notice_fork()
        with self._opening:
            if place is not None and self.place is not None:
                if not self._users or self.place.is_visit:
                    self._move(place)
                elif (place.kept or place.states_lifetime) and not place.is_visit:
                    self._move(replace(place, kept=place.kept or self.place.kept))
                user.tally.sample.shift(os.getpid())
            self._users[user] = statement
            self._settings_seen, self.files.trusted_until = -1, -math.inf

    def _move(self, place: Place) -> None:
        """Take new settings. Files that meet them stay open, because they carry this process's locks."""
        self.place, life = place, self.files.life
        if life is not None and not self.files.is_closed and place.accepts(life.home):
            life.state_lifetime(place)
        else:
            self._close_files()

    def leave(self, user: User) -> None:
        """Withdraw a user's settings, and close the files after the last user."""
        self.notice_fork()
        with self._opening:
            if self._users.pop(user, None) is not None:
                self._publish(user)
                self._settings_seen, self.files.trusted_until = -1, -math.inf
                if not self._users:
                    self._close_files()
                    self._drop_files()
                    release_mappings()
            if self._roster is not None and not self._users:
                self._roster.leave(self)

    def publish(self) -> None:
        """Add this process's calls to the store's counts now, instead of at the next review."""
        self.notice_fork()
        try:
            self._thread.is_inside = True
            with self._opening:
                self._publish(*self._users)
        finally:
            self._thread.is_inside = False

    @property
    def is_visited(self) -> bool:
        """Whether this process only looks in; see `Place.is_visit`."""
        return self.place is not None and self.place.is_visit

    def now(self) -> float:
        """Return the store's time."""
        return self.monotonic() + self.files.settings.origin

    def set_time(self, now: float) -> None:
        """Change the store's time. A member follows that of its cluster."""
        files, step = self.files, now - self.now()
        files.settings.origin += step
        files.header.times[ORIGIN] += step
        files.header.times[BORN_AT] += step
        if abs(step) > TRUST_SECONDS:  # Remembered rows end by the monotonic clock.
            files.header.replace_stamps()

    def check(self) -> None:
        """Notice removed files and changed settings now, instead of at the next call."""
        thread = self._thread
        if thread.is_inside:
            raise _nested()
        try:
            thread.is_inside = True
            self._check()
        finally:
            thread.is_inside = False

    def _renews_trust(self, files: Files) -> bool:
        """Return whether a call may go on with `files`, if that takes only a look at them.

        It waits for no lock: beside a busy thread, each holder would first wait for the GIL.
        """
        moment, life, seen = self.monotonic(), files.life, files.trusted_until
        if life is None or moment >= self._review_at or seen == -math.inf or self._unlimited:
            return False
        if files.header.numbers[SETTINGS] != self._settings_seen or files.pid != os.getpid():
            return False
        if not life.is_current():
            return False
        files.settings.origin, is_used = life.origin, not self.is_visited
        # No call follows this test, so no other thread can end the trust before it is renewed.
        if files.trusted_until == seen:
            files.trusted_until = moment + TRUST_SECONDS
            if is_used:
                files.header.times[USED_AT] = moment + files.settings.origin
        return files.trusted_until > -math.inf

    def era(self, at: At) -> object:
        """Return a value that changes before others can find the rows at an address lost. It never waits."""
        files, life = self.files, self.files.life
        if life is not None and files.trusted_until <= self.monotonic() and not life.is_current():
            return None
        return files.header.numbers[LIFE], files.header.last_void(at[2] >> SHARD_SHIFT)

    def catch_up(self) -> bool:
        """Do a step of the upkeep that this process owes, and return whether more may be left."""
        thread, files = self._thread, self.files
        if thread.is_inside or files.is_closed or files.pid != os.getpid():
            return False
        try:
            thread.is_inside = True
            return files.upkeep.step()
        finally:
            thread.is_inside = False

    def _defer_upkeep(self) -> bool:
        """Let the running event loop do a step in each of its turns, and return whether there is one."""
        if (loop := running_loop()) is not None and loop is not self._upkeep_loop:
            self._upkeep_loop = loop
            loop.call_soon(self._step_on_loop, context=Context())
        return loop is not None

    def _step_on_loop(self) -> None:
        self._upkeep_loop = None
        if self.catch_up():
            self._defer_upkeep()

    def mark(self, at: At) -> int:
        """Return a number that changes after each `Rows.signal` of an address, and now and then otherwise."""
        return self.files.header.stamps[(at[2] & READ_MASK) >> STAMP_SHIFT]

    def run(self, operation: Operation[R], check: Check | None = None) -> R:
        """Run an operation once.

        Raises:
            BusyError: another process is in the way; try again.
            CacheError: see `Files.run`; or the folder cannot be used.
        """
        thread = self._thread
        if thread.is_inside:
            raise _nested()
        try:
            thread.is_inside = True
            files = self.files
            if files.trusted_until <= self.monotonic() or files.pid != os.getpid():
                files = self._check()
            if operation.is_edit and operation.at[0] in files.settings.backed:
                raise without_store(operation.at[0])
            if operation.writes and not files.header.numbers[CHANGED]:
                files.header.numbers[CHANGED] = 1
            return files.run(operation, check)
        finally:
            thread.is_inside = False

    def recall(self, operation: Operation[R]) -> R:
        """Like `run`, for a lasting operation. It is remembered as `Files.peek` describes for a row."""
        files, moment, shard = self.files, self.monotonic(), operation.at[2] >> SHARD_SHIFT
        stamp, is_quiet = files.header.stamps[SHARD_STAMPS + shard], files.header.is_quiet(shard)
        result = self.run(operation)
        if is_quiet:
            files.lasting[shard] = stamp, moment + operation.lasts(result), (operation, result)
        return result

    def recalled(
        self, operations: Sequence[Lasting]
    ) -> tuple[list[tuple[Lasting, Any]], list[Lasting]]:
        """Return the operations whose result of `recall` still holds, each with it, and the others."""
        files, moment = self.files, self.monotonic()
        if files.trusted_until <= moment and not self._renews_trust(files):
            return [], list(operations)
        stamps, lasting, known, others = files.header.stamps[SHARD_STAMPS:], files.lasting, [], []
        for operation in operations:
            stamp, until, outcome = lasting[shard := operation.at[2] >> SHARD_SHIFT]
            if stamp == stamps[shard] and moment < until and outcome[0] == operation:
                known.append(outcome)
            else:
                others.append(operation)
        return known, others

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return the encoded value of a key, None if it is absent, or `UNKNOWN`. This never waits.

        Raises:
            CodecError: the key is invalid.
        """
        files, moment = self.files, self.monotonic()
        recent = files.recent.get(name)
        if recent and (moment < files.trusted_until or self._renews_trust(files)):
            if (found := recent.get(key if type(key) is str else encode_key(key))) is not None:
                slot, stamp, until, value = found
                header = files.header
                if header.stamps[slot >> STAMP_SHIFT] == stamp and moment < until:
                    if value is not None:
                        header.reads[slot] = moment
                    return value
        row = self._remember(name, key)
        return UNKNOWN if row is None else row[3]

    def look(self, name: str, key: Key) -> Remembered | None:
        """Like `peek`, but return the whole row, and None in place of `UNKNOWN`."""
        files, moment = self.files, self.monotonic()
        row = (
            files.recent.get(name, _NO_ROWS).get(key, _FORGOTTEN)
            if type(key) is str
            else _FORGOTTEN
        )
        if (
            row[2] <= moment
            or not (moment < files.trusted_until or self._renews_trust(files))
            or files.header.stamps[row[0] >> STAMP_SHIFT] != row[1]
        ):
            return self._remember(name, key)
        if row[3] is not None:
            files.header.reads[row[0]] = moment
        return row

    def _remember(self, name: str, key: Key) -> Remembered | None:
        files, at = self.files, self.layout.locate(name, encode_key(key))
        row = self.read(at)
        if row is not None and row[1] >= 0 and files is self.files:
            known = key if type(key) is str else at[1]
            size = REMEMBERED_BYTES + memory_of(known) + len(row[3] or b"")
            if size <= self.recent_bytes_max >> 3:
                files.recent_bytes += size
                if files.recent_bytes > self.recent_bytes_max:
                    files.recent, files.recent_bytes = {}, size
                recent = files.recent.setdefault(name, {})
                # Keeping a large value takes longer than reading it, so it must first be read twice.
                recent[known] = row if size < LARGE_BYTES or known in recent else _FORGOTTEN
        return row

    def read(self, at: At) -> Remembered | None:
        """Return a key's row from its file, or None if that takes a `Get`.

        Its stamp is -1 if a writer was at work, so that it must not be remembered.
        """
        files, moment, thread = self.files, self.monotonic(), self._thread
        if thread.is_inside:
            raise _nested()
        try:
            thread.is_inside = True
            if files.trusted_until <= moment or files.pid != os.getpid():
                files = self._check()
            stamp, row = files.peek(at)
        except BusyError:
            return None
        finally:
            thread.is_inside = False
        slot, value, until = at[2] & READ_MASK, None, math.inf
        if row is not None and (ends_at := row[1] - files.settings.origin) > moment:
            value, until = row[0], ends_at
            if row[2] is not None:
                # An idle entry is renewed once it has less than `max_idle` left.
                until -= files.settings.rules(at[0]).max_idle
                if until <= moment:
                    return None
            files.header.reads[slot] = moment
        return slot, stamp, until, value

    def peek_many(self, name: str, keys: list[Key], room: float = math.inf) -> list[bytes | None]:
        """Return `peek` of each key, and stop once it has read `room` bytes from the files.

        Remembered rows share one reading of the clock.
        """
        files, moment = self.files, self.monotonic()
        is_trusted = moment < files.trusted_until or self._renews_trust(files)
        recent = files.recent.get(name, {}) if is_trusted else {}
        stamps, reads, values = files.header.stamps, files.header.reads, []
        for key in keys:
            slot, stamp, until, value = (
                recent.get(key, _FORGOTTEN) if type(key) is str else _FORGOTTEN
            )
            if moment >= until or stamps[slot >> STAMP_SHIFT] != stamp:
                if room < 0:
                    break
                if type(value := self.peek(name, key)) is bytes:
                    room -= len(value)
            elif value is not None:
                reads[slot] = moment
            values.append(value)
        return values

    # -- keeping up with the others ------------------------------------------------------------

    def _check(self) -> Files:
        """Notice a fork, also one that ran no hooks as in uWSGI, removed files, and changed settings."""
        if self._renews_trust(files := self.files):
            return files
        if self.files.pid != os.getpid():
            self._leave_parent()
        with self._opening:
            if not self._users:
                raise ClosedError("this cache was closed")
            moment, files = self.monotonic(), self.files
            if self.place is not None and (
                files.is_closed or files.life is None or not files.life.is_current()
            ):
                if files.life is not None and not files.is_closed and self._user == user_id():
                    logger.warning(
                        "store.dropped folder=%s: it was removed while in use", files.life.home
                    )
                self._close_files()
                files = self._open(self.place)
            if files.life is not None:
                files.settings.origin = files.life.origin
            times, now = files.header.times, moment + files.settings.origin
            if files.life is not None and now < times[BORN_AT] + TRUST_SECONDS:
                raise BusyError("the store has just begun")
            if not self.is_visited:
                times[USED_AT] = now
            if moment >= self._review_at or files.header.numbers[SETTINGS] != self._settings_seen:
                self._review_at = moment + REVIEW_SECONDS  # Other threads need not wait for this.
                self._review(files)
                self._publish(*self._users)
                if files.life is not None and (loop := running_loop()) is not None:
                    # No further call may come. One that follows this timer begins the next review.
                    loop.call_later(
                        LATE_SECONDS, _publish_late, weakref.ref(self), context=Context()
                    )
            while self._unlimited:
                with suppress(OverloadedError):  # Reads and deletes must work on a full disk.
                    files.run(LimitIdleTimes(self._unlimited[-1]))
                self._unlimited.pop()
            files.trusted_until = moment + TRUST_SECONDS
            return files

    def _publish(self, *users: User) -> None:
        for user in users:
            calls, functions = user.tally.take()
            if not (calls or functions) or self.files.life is None:
                continue
            samples = user.tally.sample.take()
            with suppress(CacheError):  # A full disk loses the counts, and fails no call.
                for at in parts("")[:COUNT_SHARDS]:
                    with suppress(BusyError):
                        self.files.run(AddCalls(at, calls, functions, samples))
                        break

    def _leave_parent(self) -> None:
        files = self.files
        # A lock that is free within a second belongs to a thread of this child, which does the same.
        if not all(map(_is_released, (self._opening, *(shard.lock for shard in files.shards)))):
            raise UnavailableError(
                "C code forked this process while one of its threads was in the cache; use the cache"
                " only after the fork, as with uWSGI's --lazy-apps"
            )
        with self._opening:
            if self.files.pid != os.getpid():
                # SQLite would take the parent's locks for its own while one connection stays open.
                self._close_files()
                _inherited().append(files)
                self._drop_files()
                for user in self._users:
                    user.forked()

    def _open(self, place: Place) -> Files:
        machine.allow_descriptors()
        if self._roster is not None and not place.is_visit:
            self._roster.enter(self)
        try:
            life = join(place, self._prepare_life, open_homes())
        except FileNotFoundError as error:
            raise BusyError(f"{error.filename} was removed") from None
        except (OSError, apsw.Error) as error:
            # SQLite fails like this when its folder was removed, too.
            if isinstance(error, apsw.Error) and _has_room(place):
                raise BusyError(
                    f"the files in {place.kept or place.meeting} failed: {error}"
                ) from None
            if isinstance(error, apsw.Error) or error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise OverloadedError(
                    f"the disk of {place.kept or place.meeting} is full ({error}); free some space, or"
                    " choose another directory= or data_dir="
                ) from error
            kind = UnavailableError if error.errno in (errno.EMFILE, errno.ENFILE) else ConfigError
            raise kind(f"the cache's folder cannot be used: {error}") from error
        life.state_lifetime(place)
        self._user = user_id()
        atexit.unregister(self.rest)
        atexit.register(self.rest)  # Most applications never close their cache.
        self.files = self._new_files(life, life.origin)
        self._settings_seen = -1
        return self.files

    def _new_files(self, life: Life | None, origin: float) -> Files:
        files = Files(life, self.monotonic, origin, self.layout)
        files.defers_upkeep = partial(Store._defer_upkeep, weakref.proxy(self))
        return files

    def _drop_files(self) -> None:
        self.files = self._new_files(None, self.files.settings.origin)
        self.files.is_closed = self.place is not None

    def _prepare_life(self, life: Life, is_first: bool) -> list[Path]:
        if self._prepare is None:
            return []
        with closing(Files(life, self.monotonic, life.origin, self.layout)) as files:
            self._review(files)
            return self._prepare(files, is_first)

    def _review(self, files: Files) -> None:
        header, settings = files.header, files.settings
        seen, own = (
            header.numbers[SETTINGS],
            [one for one in self._users.values() if one.is_stating],
        )
        stated, backed = files.run(ReadSettings(AT))
        if stated.get(files.holder, []) != own:
            known = [one.policies for of_process in stated.values() for one in of_process]
            if any(one.has_max_idle and one.policies not in known for one in own):
                self._unlimited = parts("")
            with suppress(OverloadedError):  # Reads and deletes must work on a full disk.
                files.run(StateSettings(AT, own))
                seen = header.numbers[SETTINGS] = header.new_stamp()
                stated, backed = files.run(ReadSettings(AT))
            stated[files.holder] = own
        statements = [one for of_process in stated.values() for one in of_process]
        settings.adopt(statements, (name for name, said in backed.items() if said > 0))
        self._default_limit = self._default_limit or machine.memory_bytes() // 4
        limit = settings.stated_limit or self._default_limit
        if files.life is not None:
            files.life.seats.clear_dead_writers()
            files.life.note_clocks()
            if self.place is not None:
                files.life.keep_cleaners_away(self.place)
            with suppress(FileNotFoundError):
                remove_drafts(files.life.folder, files.is_alive)
                room = machine.free_bytes(files.life.folder) + sum(header.used)
                # The rest is for the write-ahead logs, a copy of a shard, and pages that are half empty.
                limit = min(limit, max(LIMIT_MIN, room * 5 // 8))
            if not self.is_visited and not header.numbers[SHORT]:
                files.life.reserve.fill(limit)
        settings.limit, self._settings_seen = limit, seen

    def _close_files(self) -> None:
        files = self.files
        if files.is_closed:
            return
        files.close()
        if files.life is None:
            self.files = self._new_files(None, files.settings.origin)
        elif files.pid == os.getpid():
            if files.life.is_current() and not self.is_visited:
                files.header.times[USED_AT] = self.now()
                files.life.note_clocks()
            files.life.leave()
        else:
            files.life.close()

    def rest(self) -> None:
        """Close the files until the next call. As the last process, start their lifetime, and seal them."""
        if not self._thread.is_inside and self.files.pid == os.getpid():
            with self._opening:
                self._publish(*self._users)
                self._close_files()

    def notice_fork(self) -> None:
        """Tell the users now if this process is a child. Otherwise its first call does."""
        if self._thread.is_inside:
            raise _nested()
        if self.files.pid != os.getpid():
            self._leave_parent()

    def _before_fork(self) -> None:
        """Wait until no other thread is inside SQLite, because the child must close the connections."""
        if not self._thread.is_inside:
            self._opening.acquire()
            locks = [shard.lock for shard in self.files.shards]
            for lock in locks:
                lock.acquire()
            self._held = [self._opening, *locks]

    def _after_fork(self) -> None:
        held, self._held = self._held, []
        for lock in reversed(held):
            lock.release()
        if held and self.files.pid != os.getpid():
            self._leave_parent()


def _has_room(place: Place) -> bool:
    """Return whether the disk has space for a new store."""
    try:
        return machine.free_bytes((place.kept or place.meeting).parent) > NEW_STORE_BYTES
    except FileNotFoundError:
        return True


def _publish_late(reference: weakref.ref[Store]) -> None:
    if (store := reference()) is not None and not store.files.is_closed:
        with suppress(CacheError):
            store.publish()


def open_homes() -> set[Path]:
    """Return the folders of the stores that this process has open."""
    opened = (store.files for store in list(_stores().values()))
    return {one.life.home for one in opened if one.life and not one.is_closed}


@singleton
def _stores() -> dict[Path, Store]:
    return {}


@singleton
def _inherited() -> list[Files]:
    """Keep the parent's files from collection: `mmap` would close a number that a daemon has reused."""
    return []


def _is_released(lock: threading.RLock) -> bool:
    if is_released := lock.acquire(timeout=1.0):
        lock.release()
    return is_released


def _nested() -> RejectedError:
    return UnavailableError(
        "a signal handler or a finalizer has called the cache during another call of this thread; let it"
        " set a flag, and make the call afterwards"
    )


def without_store(name: str) -> ConfigError:
    """Return the refusal of a write that would pass a map's database."""
    return ConfigError(
        f"map {name!r} writes to a database, but this cache was opened without its store, or with"
        " write=None; pass the same"
        f" stores=, or stores={{{name!r}: None}} if the map has no database any more"
    )
