"""`MemberSupervisor`: a worker's part in keeping the member of its host running."""

from __future__ import annotations

import math
import os
import threading
import time
from contextlib import suppress
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.hosting.files import WORKERS, Card, MemberFiles
from cache.cluster.hosting.launch import cannot_start, launch
from cache.cluster.hosting.logs import relay_log
from cache.cluster.hosting.settings import Summary, store_place
from cache.errors import CacheError, ClosedError, ConfigError, UnavailableError
from cache.features.drivers import drive, sleep
from cache.runtime.clock import SystemClock
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.servers import is_forked_by_server, is_in_server, will_change_user
from cache.runtime.system.locks import lock_file
from cache.runtime.system.users import user_id
from cache.values.remote_errors import unpack_error

logger = GuardedLogger(__name__)

POLL_INTERVAL: Final = 0.02
WATCH_INTERVAL: Final = 0.25
"""Seconds between two looks at the member: of a caller that waits for it, and of the worker's thread."""

LAUNCH_INTERVAL: Final = 0.5
RETRY_INTERVAL: Final = 5.0
"""Seconds between two launches: usually, and after a start that has failed."""

LAUNCHES_MAX: Final = 3
"""Processes that may end without a word before a caller gives up."""

LOCK_PATIENCE: Final = 0.1
SUCCESSOR_PATIENCE: Final = 5.0
"""Seconds for which a new process waits for the member's lock: usually, and behind one that retires."""

CONFLICT_PATIENCE: Final = 5.0
"""Seconds for which a worker waits until those with conflicting settings have ended, as in a reload."""

RELOAD_SECONDS: Final = 60.0
"""Seconds after its start in which a worker replaces a member whose own workers have ended."""

START_PATIENCE: Final = 60.0
"""Seconds that a member's start may take beyond its configured waits."""


class MemberSupervisor:
    """Starts the member, starts it again, and relays its log. Any thread may use it, under both drivers.

    The member keeps the settings of the worker that started it while a process with those settings lives.
    A script with a wrong secret therefore cannot end it, and a reload can change everything.
    """

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config
        self._summary = Summary.of(config)
        self.files = MemberFiles(store_place(config))
        self._seat: int | None = None
        """The descriptor whose lock counts this process as a worker."""
        self._seating = threading.RLock()
        """Guards the seat."""
        self._close_count = 0
        self._watcher: dict[int, object] = {}
        """By process id, a token of the thread that watches."""
        self._card: Card | None = None
        self._came_at = self._launched_at = -math.inf
        self._reported = self._retiring = ""
        self._keeping: dict[int, object] = {}
        """The same for the thread that reaches the member without a call."""
        self._former_user: int | None = None
        """The user who has loaded the application for workers that will be another one's."""
        watch(self, MemberSupervisor._forked)

    def _forked(self) -> None:
        self._seating = threading.RLock()
        if self._former_user is not None and is_forked_by_server():
            self._keep_in_thread()

    def __repr__(self) -> str:
        return f"<the member in {self.files.folder}>"

    @property
    def card(self) -> Card | None:
        """The card of the member, or None unless this process has reached it."""
        return self._card if os.getpid() in self._watcher else None

    def resume(self) -> None:
        """In a server, or if this host has had a member, count as a worker and run one. This never raises.

        The other hosts need its vote whether or not a request arrives here.
        """
        with suppress(CacheError, OSError):  # The first call reports it.
            card = None if will_change_user() else self.files.card()
            if card and (card.state == "drained" or card.is_supervised):
                return
            if is_in_server():
                self._keep_running()
            elif card:
                self._run_one()

    def _keep_running(self) -> None:
        """Run a member, and replace it if it dies, even if this process never makes a call."""
        if will_change_user():  # This user's member would keep the port from that of the workers.
            self._former_user = user_id()
        else:
            self._run_one()  # uWSGI may let no thread run.
            self._keep_in_thread()

    def _keep_in_thread(self) -> None:
        token = object()
        if self._keeping.setdefault(os.getpid(), token) is token:
            with suppress(RuntimeError):  # The member then only gets no successor.
                threading.Thread(
                    target=self._reach_at_last, args=[token], name="cache.member", daemon=True
                ).start()

    def _reach_at_last(self, token: object) -> None:
        while user_id() == self._former_user:
            time.sleep(POLL_INTERVAL)
        reported = ""
        while self._keeping.get(os.getpid()) is token:
            try:
                drive(self.reach(until_serving=True))
                break
            except ClosedError:
                return
            except (CacheError, OSError) as error:
                if reported != (reported := str(error)):
                    logger.error("member.not_started: %s", error)
                time.sleep(RETRY_INTERVAL)
        if os.getpid() not in self._keeping:  # It was closed just before `reach` began.
            self.close()

    def _run_one(self) -> None:
        """Count as a worker, and start a process unless one runs."""
        with suppress(CacheError, OSError):  # `reach` reports it.
            self._sit()
            if not self.files.is_running():
                self._launch()

    async def reach(self, *, until_serving: bool = False) -> Card:
        """Start the member if necessary, and wait for its start: to its end, or for `operation_timeout`.

        Raises:
            ConfigError: its process cannot be started, or other workers keep it with conflicting settings.
            UnavailableError: its start takes too long.
            CacheError, OSError: see `Node.start`.
        """
        if (card := self.card) is not None and not until_serving:
            return card
        self._came_at = SystemClock.monotonic()
        try:
            card = self._card = await self._await_member(until_serving)
        except Exception:
            if self.card is None:
                self._stand_up()
            raise
        token = object()
        if self._watcher.setdefault(os.getpid(), token) is token:
            self._warn_if_unmet(card)
            with suppress(
                RuntimeError
            ):  # Without a thread, a refused call starts the member again.
                threading.Thread(
                    target=self._watch, args=[token], name="cache.member", daemon=True
                ).start()
        return card

    async def _await_member(self, until_serving: bool) -> Card:
        config, files, began_at = self._config, self.files, SystemClock.monotonic()
        patience = (
            START_PATIENCE + config.join_timeout + config.admit_timeout * (config.admit == "ask")
        )
        earlier, launches, close_count = files.card(), 0, self._close_count
        while (waited := SystemClock.monotonic() - began_at) < patience:
            if self._close_count != close_count:
                raise ClosedError("the cache was closed while its member started")
            is_seated, is_running, card = self._sit(), files.is_running(), files.card()
            relay_log(files.folder)
            if (
                card
                and card.state == "failed"
                and card != earlier
                and card.summary == self._summary
            ):
                raise unpack_error(card.error, UnavailableError, "this host's member")
            if not is_running:
                if launches >= LAUNCHES_MAX and self._is_launch_due():
                    raise cannot_start(files.last_output() or "it ends at once")
                launches += self._launch()
            elif (
                is_seated
                and (card := files.running_card())
                and card.state in ("starting", "serving")
            ):
                if self._is_outdated(card):
                    self._launch(instead_of=card)
                elif names := self._summary.conflicts(card.summary):
                    if card.is_supervised or waited > CONFLICT_PATIENCE:
                        raise _conflict(card, names)
                elif card.state == "serving" or (
                    not until_serving and waited > config.operation_timeout
                ):
                    return card
            await sleep(POLL_INTERVAL)
        raise UnavailableError(
            f"this host's member has not started within {patience:g} s; see its log in {files.folder}"
        )

    def _sit(self) -> bool:
        """Count this process as a worker. Return False while somebody tests the lock."""
        with self._seating:
            if self._seat is not None and not self.files.is_current(self._seat):
                self._stand_up()
            if self._seat is None:
                self._seat = self.files.open(WORKERS + self._summary.digest)
            return lock_file(self._seat, shared=True)

    def _stand_up(self) -> None:
        with self._seating:
            descriptor, self._seat = self._seat, None
        if descriptor is not None:
            os.close(descriptor)

    def _is_outdated(self, card: Card) -> bool:
        """Return whether the member should make way for one with this worker's settings."""
        own, theirs = self._summary, card.summary
        if card.is_supervised or own == theirs:
            return False
        if not own.conflicts(theirs):
            if not theirs.unmet(own):
                return True  # The successor has all that the other workers ask for.
            if "data" in theirs.stated and "data" not in own.stated:
                return False
        is_new = SystemClock.monotonic() - self._came_at < RELOAD_SECONDS
        return is_new and not self.files.has_workers(theirs.digest)

    def _warn_if_unmet(self, card: Card) -> None:
        # The member follows the limit and the policies of its workers anyway.
        if names := [
            one for one in self._summary.unmet(card.summary) if one not in ("limits", "maps")
        ]:
            logger.warning(
                "member.keeps_settings names=%s: this host's member runs with others. A reload changes them,"
                " unless a process with the old ones stays, or `cache node` runs the member",
                ",".join(names),
            )

    def _is_launch_due(self, interval: float = LAUNCH_INTERVAL) -> bool:
        return SystemClock.monotonic() - self._launched_at >= interval

    def _launch(self, *, instead_of: Card | None = None) -> bool:
        is_repeated = instead_of is not None and instead_of.id == self._retiring
        if not self._is_launch_due(SUCCESSOR_PATIENCE if is_repeated else LAUNCH_INTERVAL):
            return False
        self._launched_at = SystemClock.monotonic()  # Other threads leave it to this one.
        try:
            if (
                os.getpid() == 1 and self._card is not None
            ):  # A container's first process adopts it.
                with suppress(ChildProcessError):
                    os.waitpid(self._card.pid, os.WNOHANG)
            # A successor queues for the lock first, so that no worker with the old settings gets it.
            patience = SUCCESSOR_PATIENCE if instead_of else LOCK_PATIENCE
            launch(self._config, self._summary, self.files, patience)
            if instead_of:
                self._retiring = instead_of.id
                self.files.ask_to_retire(instead_of)
        finally:
            self._launched_at = SystemClock.monotonic()
        return True

    def revive(self) -> None:
        """Start the member again if it has ended, unless an operator has drained it. This never raises."""
        try:
            with self._seating:
                if self.card is None:
                    return
                self._sit()
            is_running, card = self.files.is_running(), self.files.card()
            state = card and card.state
            if card and state == "failed":
                self._report(unpack_error(card.error, UnavailableError, "it"))
            if not is_running:
                if state != "drained" and (
                    state != "failed" or self._is_launch_due(RETRY_INTERVAL)
                ):
                    self._launch()
            elif (card := self.files.running_card()) and card.state == "serving":
                self._card, self._reported = card, ""
                if self._is_outdated(card):
                    self._launch(instead_of=card)
        except (CacheError, OSError) as error:
            self._report(error)

    def _report(self, error: Exception) -> None:
        if self._reported != str(error) and self.card is not None:
            self._reported = str(error)
            logger.error("member.not_started: %s", error)

    def _watch(self, token: object) -> None:
        while self._watcher.get(os.getpid()) is token:
            self.revive()
            relay_log(self.files.folder)
            time.sleep(WATCH_INTERVAL)

    def close(self) -> None:
        """Stop counting as a worker, until the next `reach`. Idempotent."""
        self._close_count += 1
        self._keeping.pop(os.getpid(), None)
        if self._watcher.pop(os.getpid(), None):
            relay_log(self.files.folder)
        self._stand_up()


def _conflict(card: Card, names: list[str]) -> ConfigError:
    keeper = "its `cache node`" if card.is_supervised else "the processes that have the old ones"
    return ConfigError(
        f"{', '.join(names)}: this host's member at {card.address} (process {card.pid}) runs with other"
        f" settings; give this process the same URL and release, or stop {keeper} first"
    )
