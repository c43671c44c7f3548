"""Parses the `position` of a reliable topic's message, which applications may have kept."""

from __future__ import annotations

from base64 import b64decode
from typing import Annotated, Final

import msgspec

from cache.features.imports.items import Segment

SEGMENTS_MAX: Final = 256

_Part = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Places = Annotated[list[tuple[_Part, _Part, _Part]], msgspec.Meta(max_length=SEGMENTS_MAX)]


def parse_position(text: str) -> dict[Segment, int] | None:
    """Return the last number read in each segment, or None if `text` is no position of 039c8336.

    A message is unread if its number is above that of its segment, which is 0 for an absent one.
    The empty text is the beginning of a topic.
    """
    if not text:
        return {}
    try:
        packed = b64decode(text + "=" * (-len(text) % 4), altchars="-_", validate=True)
        places: list[tuple[int, int, int]] = msgspec.msgpack.decode(packed, type=_Places)
    except (ValueError, msgspec.DecodeError):
        return None
    return {(version, origin): number for version, origin, number in places} or None
