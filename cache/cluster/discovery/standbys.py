"""Lists the workers of this host that wait to take over a configured port.

A free port does not mean that no member runs: its holder may just have ended. The next process that binds the
port joins these workers. Otherwise it would form a second, empty cluster.
"""

from __future__ import annotations

from contextlib import suppress

from cache.cluster.discovery.register import Register
from cache.cluster.ids import Address
from cache.errors import ConfigError
from cache.forks import watch
from cache.logs import GuardedLogger
from cache.store.private import make_private_folder, network_namespace, runtime_folder

logger = GuardedLogger(__name__)


class Standbys:
    """The workers that were configured to bind `port` and listen elsewhere, as files in a private folder."""

    def __init__(self, port: Address) -> None:
        self._folder = runtime_folder() / f"port-{port}{network_namespace()}"
        self._register = Register(self._folder)
        watch(self._register, Register.close_in_child)

    def find(self) -> list[Address]:
        """Return the addresses of the live workers; none if another user could have forged them.

        This also touches this worker's entry.
        """
        with suppress(OSError):
            self._register.touch_entry()
        with suppress(OSError, ConfigError):
            if self._folder.exists():
                make_private_folder(self._folder.parent)
                return [entry.address for entry in self._register.entries()]
        return []

    def add(self, address: Address) -> None:
        """List this worker until `withdraw` is called or the process ends."""
        while True:
            try:
                make_private_folder(self._folder.parent)
                make_private_folder(self._folder)
                self._register.enrol(address)
            except FileNotFoundError:
                continue  # The last worker has just removed the folder.
            except (OSError, ConfigError) as error:
                logger.warning(
                    "standby.not_listed error=%s: a new worker may start an empty cache", error
                )
            return

    def withdraw(self) -> None:
        """Remove this worker from the list, and the folder if it is empty then."""
        with suppress(OSError):
            self._register.withdraw()
            self._folder.rmdir()
