"""The user's private secret, which protects the ports of a process that was given no credentials.

It is one file that only this user can read. The first process that needs it creates it, and it lasts until
the machine restarts. Its place depends on no variable, so that a service, a cron job and a shell agree on it.
"""

from __future__ import annotations

import hashlib
import os
import secrets
from contextlib import suppress
from pathlib import Path

from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import is_loopback
from cache.cluster.config.cluster import Secret
from cache.cluster.ids import Address
from cache.cluster.net.transport import Transport
from cache.errors import ConfigError
from cache.runtime.system import machine
from cache.store.private import make_private_folder, read_private


class Credentials:
    """Chooses the secrets with which one member or client proves itself.

    Args:
        transport: the network in use, or None for the system's sockets.

    `of_member` and `of_client` raise the errors of `user_secret`.
    """

    def __init__(self, config: ClusterConfig, transport: Transport | None = None) -> None:
        self._config = config
        self._uses_file = config.secret is None and (transport is None or transport.has_other_users)

    def of_member(self) -> Secret | None:
        """Return the secret of a member, or None if it admits anybody."""
        if self._uses_file and not self._config.allow_insecure_bind:
            return user_secret()
        return self._config.secret

    def of_client(self, to: Address) -> Secret | None:
        """Return the secret of a client for the member at `to`. Other hosts do not know the user's."""
        host = to.rpartition(":")[0].strip("[]")  # The transport reports a malformed address.
        return self.of_member() if is_loopback(host) else self._config.secret

    def for_own_clients(self) -> str | None:
        """Return the secret that an open member proves to its user's clients, which expect it on loopback."""
        with suppress(ConfigError):
            return user_secret() if self._uses_file else None
        return None


def user_secret() -> str:
    """Return the user's private secret, and create it if there is none.

    Raises:
        ConfigError: the file cannot be created, or another user could have written or read it.
    """
    try:
        # Unlike a store, this fits any /dev/shm. That is writable even in a read-only container.
        path = machine.scratch_folder(is_small=True) / "secret"
        make_private_folder(path.parent)
        if secret := read_private(_created(path)):
            return secret
        raise ConfigError(f"{path} is empty; remove it")
    except (OSError, ConfigError) as error:
        raise ConfigError(
            f"the user's private secret cannot be used ({error}); mend that, or set `secret` for"
            " members and clients, and `http_token` for the dashboard"
        ) from error


def user_token() -> str:
    """Return the token of the user's dashboards that have no `http_token`. It does not reveal the secret.

    Raises:
        ConfigError: see `user_secret`.
    """
    return hashlib.blake2b(user_secret().encode(), digest_size=16, person=b"cache http").hexdigest()


def _created(path: Path) -> Path:
    """Store a secret unless one exists. A hard link appears whole, and never replaces a file."""
    if not os.path.lexists(path):
        draft = path.with_name(f"{path.name}.{secrets.token_hex(6)}")
        try:
            draft.touch(mode=0o600, exist_ok=False)
            draft.write_text(secrets.token_hex(32), "ascii")
            with suppress(FileExistsError):
                os.link(draft, path)
        finally:
            draft.unlink(missing_ok=True)
    return path
