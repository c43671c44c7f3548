"""`EtcdPulses`: the pulses of workers, from etcd."""

from __future__ import annotations

import itertools
from contextlib import AsyncExitStack, suppress
from typing import Final

from cache.cluster.membership.discovery.etcd import EtcdPeers
from cache.cluster.membership.discovery.etcd_folder import EtcdFolder
from cache.cluster.membership.discovery.etcd_gateway import Post
from cache.errors import UnavailableError

LEASE: Final = 2.0
"""Seconds for which a worker has a pulse after its last renewal. etcd grants no less."""


class EtcdPulses:
    """Each worker renews the lease of a key. Changing a value instead would fill etcd's history."""

    def __init__(self, settings: EtcdPeers, folder: str) -> None:
        self._gateway = settings.gateway()
        self._gateway.load_tls()
        self._folder = EtcdFolder(settings.prefix, folder, LEASE)
        self._resources = AsyncExitStack()
        self._post: Post | None = None
        self._looks = itertools.count()

    async def pulses(self, worker: str) -> dict[str, int]:
        """Renew the lease of `worker`, and return a new pulse for each one that has a lease."""
        self._post = self._post or await self._resources.enter_async_context(
            self._gateway.session()
        )
        try:
            listed = await self._folder.publish(self._post, worker, b"")
        except OSError as error:
            raise UnavailableError(f"etcd: {error}") from error
        return dict.fromkeys(listed, next(self._looks))

    async def close(self) -> None:
        """End the lease, and disconnect. Idempotent."""
        post, self._post = self._post, None
        async with self._resources:
            if post is not None:
                with suppress(OSError):  # It expires.
                    await self._folder.withdraw(post)


async def read_folder(settings: EtcdPeers, folder: str) -> list[bytes]:
    """Return the values in a folder of etcd."""
    try:
        async with settings.gateway().session() as post:
            return list((await EtcdFolder(settings.prefix, folder, LEASE).read(post)).values())
    except OSError as error:
        raise UnavailableError(f"etcd: {error}") from error
