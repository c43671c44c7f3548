"""`PortSupervisor`: a worker's part in keeping the ports of one host open, in a process that outlives it."""

from __future__ import annotations

import atexit
import os
from contextlib import suppress
from typing import Final

from cache.backends.stand_ins import folder_of_test_jobs
from cache.cluster.hosting.supervisor import POLL_INTERVAL, MemberSupervisor
from cache.cluster.ids import parse_address
from cache.features.drivers import drive, sleep
from cache.runtime.clock import SystemClock
from cache.runtime.servers import is_django_command, may_be_in_server, will_change_user

LEAVE_PATIENCE: Final = 3.0
"""Seconds for which the last worker waits until that process has ended, or has left the store."""


class PortSupervisor(MemberSupervisor):
    """Keeps that process as workers with `peers` keep their member. No call of the cache waits for it."""

    def keep(self) -> None:
        """Open the ports soon, unless this is a test or a command of Django. This never raises."""
        if os.getpid() not in self._keeping and not _is_bystander():
            self._leave_at_exit()
            self._keep_running()

    async def open(self, *, is_needed: bool = False) -> None:
        """Wait until the ports are open or known to be taken.

        A test or a command gets only port 0, unless the port `is_needed` by a client of its own.

        Raises:
            OSError: an address cannot be bound for another reason.
            CacheError: see `reach`.
        """
        binds = filter(None, (self._config.resp_bind, self._config.http_bind))
        is_shared = any(parse_address(one)[1] for one in binds)
        if will_change_user() or (is_shared and not is_needed and _is_bystander()):
            return
        self._leave_at_exit()
        await self.reach(until_serving=True)

    def _leave_at_exit(self) -> None:
        atexit.unregister(self._on_exit)
        atexit.register(self._on_exit)

    def _on_exit(self) -> None:
        drive(self.leave())

    async def leave(self) -> None:
        """Stop counting as a worker. Idempotent.

        The last script ends the process. A server may be between two workers, so it keeps the ports. Its
        container may end at any moment then, so the store has to be sealed, or removed, before this returns.
        """
        atexit.unregister(self._on_exit)
        was_seated, files, config = self._seat is not None, self.files, self._config
        self.close()
        deadline, asked = SystemClock.monotonic() + LEAVE_PATIENCE, None
        ends_with_workers = config.data_dir or config.dump_dir or config.dump_lifetime is None
        is_server = may_be_in_server()
        if not was_seated or (is_server and not ends_with_workers):
            return
        with suppress(OSError):
            while files.is_running() and not files.has_workers():
                if asked is None and (asked := files.running_card()) is not None:
                    files.ask_to_rest() if is_server else files.ask_to_retire(asked)
                has_rested = is_server and asked is not None and not files.must_rest()
                if has_rested or SystemClock.monotonic() > deadline:
                    return
                await sleep(POLL_INTERVAL)


def _is_bystander() -> bool:
    return is_django_command() or folder_of_test_jobs() is not None
