"""A forked child's copies of its parent's sockets."""

from __future__ import annotations

import os
from collections.abc import Iterable

from cache.runtime.system.sockets import HasDescriptor


def let_go(sockets: Iterable[HasDescriptor]) -> None:
    """Release inherited sockets in a forked child. The parent keeps them, and nothing is sent.

    Otherwise ports and streams would stay open until the child exits. A normal close is wrong, because TLS
    would send its shutdown and the event loop would remove the socket from the selector that the parent
    shares. Each descriptor is redirected to the null device instead. It stays allocated, so a later close
    cannot hit an unrelated file.
    """
    null = os.open(os.devnull, os.O_RDWR)
    try:
        for one in sockets:
            if (descriptor := one.fileno()) >= 0:
                os.dup2(null, descriptor, inheritable=False)
    finally:
        os.close(null)
