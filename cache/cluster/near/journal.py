"""The recent changes on one member, which other members poll to invalidate their near caches. Pure.

A journal numbers the changes in the partitions that its member serves, starting at 1, and keeps the last few
thousand. A reader requests the changes after the last number it knows. The journal does not track readers.
If it has already discarded a requested change, the reader has a *gap* and removes its older entries.

Rules:

* A change is recorded in the iteration of the event loop in which it becomes readable.
* `NEAR_ALL` is recorded when the member stops serving a partition, before another may accept a write.
* Only maps with a near cache are recorded. The owner calls `follow` before it sends the first value.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.cluster.near.messages import NEAR_ALL, NEAR_CHANGES_MAX
from cache.cluster.partitions.table import map_seed

LENGTH: Final = 4096
"""Changes to keep: approximately 0.25 MB, or a tenth of a second at one member's highest write rate."""

MAPS_MAX: Final = 1024
"""Maximum number of maps to follow individually. Beyond it, the journal records all maps."""

Change = tuple[int, int]
"""(partition, digest of map and key or `NEAR_ALL`)."""


def digest_of(key: bytes, seed: int) -> int:
    """Return the hash that identifies a key in the journal. `seed` is the `map_seed` of its map."""
    return xxh3_64_intdigest(key, seed)


class Journal:
    """The latest changes of one member.

    Args:
        number: distinguishes this journal from others of the same member.
        length: the number of changes to keep.
    """

    def __init__(self, number: int, length: int = LENGTH) -> None:
        assert 0 < length <= NEAR_CHANGES_MAX, "all of it fits into one reply"
        self.number = number
        self.sequence = 0
        """Number of the latest change."""
        self._changes: deque[Change] = deque(maxlen=length)
        self._seeds: dict[str, int] = {}
        self._notes_every_map = False

    def follow(self, map_name: str) -> None:
        """Record the changes of a map from now on."""
        if map_name not in self._seeds:
            if len(self._seeds) < MAPS_MAX:
                self._seeds[map_name] = map_seed(map_name)
            else:
                self._notes_every_map = True

    def note(self, partition: int, map_name: str, key: bytes) -> bool:
        """Record a write, delete or eviction if its map is followed; return whether it was recorded."""
        seed = self._seeds.get(map_name)
        if seed is None:
            if not self._notes_every_map:
                return False
            seed = map_seed(map_name)
        self._add((partition, digest_of(key, seed)))
        return True

    def note_all(self, partition: int) -> None:
        """Record that all keys of a partition are invalid, because this member no longer serves it."""
        self._add((partition, NEAR_ALL))

    def _add(self, change: Change) -> None:
        self._changes.append(change)
        self.sequence += 1

    def since(self, number: int, sequence: int) -> list[Change] | None:
        """Return the changes after `sequence`, oldest first; None if this journal lacks any of them."""
        count = self.sequence - sequence
        if number != self.number or not 0 <= count <= len(self._changes):
            return None
        latest = list(islice(reversed(self._changes), count))
        latest.reverse()
        return latest
