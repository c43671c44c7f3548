"""Encodes the fields of hashes and the members of sets, so that Python and the Redis port agree on them."""

from __future__ import annotations

from typing import Final

from cache.values.codec import decode_key, encode_key
from cache.values.keys import Key

TEXT: Final = encode_key("")
"""Begins text, and bytes that are not UTF-8. All names of Redis clients thus sort by their bytes."""


def encode_name(name: Key) -> bytes:
    """Return the stored form of a name, or raise `CodecError`."""
    encoded = encode_key(name)
    return TEXT + name if isinstance(name, bytes) and not _is_text(name) else encoded


def decode_name(stored: bytes) -> Key:
    """Undo `encode_name`."""
    return stored[1:] if stored[:1] == TEXT and not _is_text(stored) else decode_key(stored)


def _is_text(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
