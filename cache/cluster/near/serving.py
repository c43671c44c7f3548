"""The owner's side of near caches. It keeps nothing for them, because its logs name the changed rows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from cache.cluster.near.messages import Progress, Verified, Verify
from cache.cluster.replication.leads import Lead
from cache.store.changes import ENTRY

CHANGED_BYTES_MAX: Final = 256 << 10
"""Once a response has this many bytes of keys, the reader must drop further changed partitions whole."""


def verify(message: Verify, leads: Mapping[int, Lead], now: float) -> Verified:
    """Return what has changed in the partitions whose lease this member holds."""
    partitions: dict[int, tuple[Progress, bool]] = {}
    changed: list[bytes] = []
    size = 0
    for partition, since in message.since.items():
        if (lead := leads.get(partition)) is None or lead.until <= now:
            continue
        progress = lead.row.epoch, *lead.history.position
        is_known = since == progress
        if since and not is_known and since[0] == progress[0] and size < CHANGED_BYTES_MAX:
            marks = lead.history.missed_at(since[1:])
            keys = [
                key for kind, name, key, _ in marks or () if (kind, name) == (ENTRY, message.map)
            ]
            size += sum(map(len, keys))
            if is_known := marks is not None and size < CHANGED_BYTES_MAX:
                changed += keys
        partitions[partition] = progress, is_known
    return Verified(partitions, changed)
