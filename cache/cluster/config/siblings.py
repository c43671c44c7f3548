"""`Siblings`: the worker processes of one application on one host, and the folders that they share.

Without `peers` they share a store. With `peers` they also share one member, see `cache.cluster.hosting`.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final

import msgspec

from cache.cluster.config import ClusterConfig
from cache.cluster.config.discovery import Discovery, Presence
from cache.cluster.ids import Address
from cache.errors import ConfigError
from cache.runtime.lookups import STALE_SECONDS_MAX
from cache.runtime.system.machine import boot_id
from cache.store.private import make_private_folder, read_private, runtime_folder, write_private
from cache.values.options import read_fields

APP_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True, slots=True)
class Siblings(Discovery):
    """The worker processes of one application that the same user runs on this host."""

    app: str
    """Name of the application: 1 to 64 letters, digits, dots, dashes or underscores."""

    directory: str | Path | None = None
    """Folder for the files that they share, created with mode 0700 if absent. The default is a folder of the
    user. Set it if the processes see different temporary directories (containers, PrivateTmp).
    """

    shares_a_store: ClassVar[bool] = True

    def __post_init__(self) -> None:
        read_fields(self, "Siblings ")
        if not isinstance(self.app, str) or not APP_PATTERN.fullmatch(self.app):
            raise ConfigError(
                f"Siblings app={self.app!r}: must be 1 to 64 letters, digits, dots, dashes or"
                " underscores, and start with a letter or digit"
            )
        given = self.directory
        if given is not None and not (isinstance(given, (str, Path)) and Path(given).is_absolute()):
            raise ConfigError(f"Siblings directory={given!r}: must be an absolute path")

    def presence(self) -> Presence:
        """Return the state for one node, without touching any file."""
        return _Remembering(self)

    def log_folder(self, data_dir: str | None) -> Path:
        """Return the folder for this application's log of consistent structures."""
        if data_dir is not None:
            return Path(data_dir) / self.app / "consistent"
        return self._root() / f"{self.app}.consistent"

    def log_link(self) -> Path:
        """Return the link to the log folder in use. All siblings see it, whatever their `data_dir`."""
        return self._root() / f"{self.app}.consistent-link"

    def make_root(self) -> None:
        """Create the folder of `log_link`, or raise `ConfigError` unless it is private."""
        make_private_folder(self._root())

    def remembered_addresses(self) -> dict[str, list[str]]:
        """Return the last IP addresses of the names in `peers`, for a start during an outage of DNS."""
        with suppress(OSError, ConfigError, msgspec.DecodeError):
            # The hosts may have swapped their addresses since the application stopped.
            if time.time() - self.addresses_file().lstat().st_mtime <= STALE_SECONDS_MAX:
                text = read_private(self.addresses_file())
                return msgspec.json.decode(text, type=dict[str, list[str]])
        return {}

    def remember_addresses(self, addresses: Mapping[str, list[str]]) -> None:
        """Store the result of `remembered_addresses`, if the disk allows. Only the member may."""
        with suppress(OSError):
            self.addresses_file().unlink(missing_ok=True)
            if addresses:
                os.close(write_private(self.addresses_file(), json.dumps(addresses)))

    def addresses_file(self) -> Path:
        """Return the file of `remembered_addresses`."""
        return self._root() / f"{self.app}.addresses"

    def _root(self) -> Path:
        return runtime_folder() if self.directory is None else Path(self.directory)


def siblings_config(app: str, **overrides: Any) -> ClusterConfig:  # Any: field values
    """Return the settings of a worker that shares a cache with its siblings.

    They are those of `ClusterConfig.local()`, or with `peers=`, the addresses of several hosts, `lan()`.

    Raises:
        ConfigError: a bad name, or a bad field among `overrides`.
    """
    preset = ClusterConfig.lan if overrides.get("peers") else ClusterConfig.local
    return preset(**{"discovery": Siblings(app), **overrides})


class _Remembering(Presence):
    """The member of a host. It finds the others by `peers` alone."""

    def __init__(self, siblings: Siblings) -> None:
        self._siblings = siblings

    @property
    def is_constant(self) -> bool:
        return True

    @property
    def remembered_addresses(self) -> Mapping[str, list[str]]:
        return self._siblings.remembered_addresses()

    async def find(self) -> Sequence[Address]:
        return ()


def host_label() -> str:
    """Return a name for this machine that is the same in all its processes and containers.

    It derives from the boot id, because a container has its own host name but fails with its machine.
    """
    boot = boot_id() or socket.gethostname()
    return f"host-{hashlib.blake2b(boot.encode(), digest_size=6).hexdigest()}"
