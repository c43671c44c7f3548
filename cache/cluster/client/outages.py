"""The parts of a cluster that can be out for a caller, and the operation that probes an owner."""

from __future__ import annotations

from typing import Final

from cache.cluster.client.router import is_narrowed
from cache.cluster.ids import Address
from cache.cluster.replication.call_messages import Routes
from cache.features.entries.operations import Get
from cache.store.addresses import At, spans_of
from cache.store.member_rows import scope_of

CLUSTER: Final = "the cluster"
"""No member responds, or none may serve. Without this part, a call would wait for each owner in turn."""

PROMPT: Final = 0.001
"""Seconds within which a side's refusal is as quick as one from memory."""


def part_of_owner(owner: Address | None) -> str:
    """Return the name of the keys that have this owner."""
    return "a partition without an owner" if owner is None else f"the member at {owner}"


def probe_of(at: At, routes: Routes) -> Get:
    """Return a read of no entry, which needs the same owner and lease as a key or a narrowed part."""
    name, key, spot = at
    if is_narrowed(at):
        count = len(routes.owners)
        spot = spans_of(min(scope_of(key)) % count, count)[0][0]
    return Get((name, b"", spot), is_use=False)
