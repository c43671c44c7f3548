"""The request for an owner's shared memory. Pure."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from cache.cluster.wire.messages import WireMessage

TOKEN_BYTES: Final = 16


class ShareMemory(WireMessage, frozen=True, tag=250):
    """Send the memory with the published entries to a sibling. The response is `Done`.

    The tag stands for the layout in `cells.py`, too.
    """

    token: Annotated[bytes, msgspec.Meta(min_length=TOKEN_BYTES, max_length=TOKEN_BYTES)]
    """Names the caller's `MemoryInbox`."""
