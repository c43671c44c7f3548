"""The cursors of `HSCAN`, `SSCAN` and `ZSCAN`.

A scan goes in the order of names, and clients keep only 64 bits. So a cursor is the hash of the next
name. A process remembers the latest names, and searches the collection for any other. If that name has
gone too, the scan starts again: it may repeat items, as in Redis, but misses none.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Final

from xxhash import xxh3_64_intdigest

NAMES_MAX: Final = 4096
NAME_BYTES_MAX: Final = 1024
"""A process remembers this many names of this size."""

_names: Final[dict[int, bytes]] = {}
_lock: Final = threading.Lock()


def cursor_at(name: bytes | None) -> int:
    """Return the cursor that continues at a name, or for None the one that ends a scan."""
    if name is None:
        return 0
    cursor = _hash(name)
    if len(name) <= NAME_BYTES_MAX:
        with _lock:
            _names[cursor] = _names.pop(cursor, name)
            if len(_names) > NAMES_MAX:
                del _names[next(iter(_names))]
    return cursor


def name_at(cursor: int, all_names: Callable[[], Iterable[bytes]]) -> bytes:
    """Return the name at which a cursor continues."""
    if cursor == 0:
        return b""
    return _names.get(cursor) or next((one for one in all_names() if _hash(one) == cursor), b"")


def _hash(name: bytes) -> int:
    return xxh3_64_intdigest(name) >> 11 or 1  # JavaScript's integers have 53 bits.
