"""Classifies every request type, and checks the features that list request types by hand.

A request that is missing from such a list could read an unconfirmed write, skip the store, or leave a stale
entry in the caller's near cache. A new request therefore fails here until it has a row in `TRAITS`.
"""

from __future__ import annotations

from collections import defaultdict
from enum import Flag, auto
from typing import Final, get_args
from unittest.mock import Mock

from cache.cluster.maps.owner import Part
from cache.cluster.near.entries import NearEntries
from cache.cluster.owner.committed import read_committed
from cache.cluster.owner.replies import Handler
from cache.cluster.stores.loading import Loading
from cache.cluster.wire.registry import Request


class Trait(Flag):
    NONE = 0
    WAITS = auto()
    """The response shows a key, so it waits until the backups have the key's last write."""
    LOADS = auto()
    """The owner reads an absent key from the map's store."""
    WRITES = auto()
    """The request may change entries, so it invalidates the caller's near cache."""
    PIPELINED = auto()
    """A pipeline may contain the request."""


TRAITS: Final = {
    "Get GetEntry": Trait.WAITS | Trait.LOADS | Trait.PIPELINED,
    "GetMany BeginLoad": Trait.WAITS | Trait.LOADS,
    "TimeToLive": Trait.WAITS | Trait.PIPELINED,
    "Modify Execute": Trait.WAITS | Trait.LOADS | Trait.WRITES | Trait.PIPELINED,
    "Set": Trait.WRITES | Trait.PIPELINED,
    "SetMany DeleteMany ClearEntries InvalidateTags EndLoad": Trait.WRITES,
    # These may show an unacknowledged write, as docs/guarantees.md says.
    "GetNear": Trait.LOADS,
    "CountEntries ScanEntries FindEntries": Trait.NONE,
    # These carry other operations, which have their own traits.
    "Pipelined Call Traced": Trait.NONE,
    # Leases, journals, locks and topics are not entries of a user's map.
    "RenewLoad NearPoll WatchEntries": Trait.NONE,
    "AcquireLock RenewLock ReleaseLock CheckLock": Trait.NONE,
    "AnnounceInterest Deliver AppendMessage ReadTopic": Trait.NONE,
    # Replication works below the maps.
    "Replicate ReplicateEach ReplicateBundle CopyEntries Offer RetireBackup ShortenTtls": Trait.NONE,
    "FetchDigests FetchBuckets FetchVersions FetchKeyVersions FetchEntries": Trait.NONE,
    # Membership, placement, administration and Raft do not operate on keys.
    "StreamPing PushPull CallBack CompareMembers CompareClocks": Trait.NONE,
    "PushTable TableChanges FetchTable CheckTable": Trait.NONE,
    "CaughtUp ReleasePartitions Unreachable Fenced": Trait.NONE,
    "ShareMemory": Trait.NONE,
    "FetchProgress FetchView Inspect Drain RequestApproval ReviewJoins": Trait.NONE,
    "FindGroup KnowGroup DiscardGroup ReserveMember EnlistReplica": Trait.NONE,
    "OfferGroup CallGroup QueryGroup CallShard": Trait.NONE,
}


def having(trait: Trait) -> list[str]:
    """Return the sorted names of the requests with `trait`. Every request has `Trait.NONE`."""
    return sorted(name for names, has in TRAITS.items() if trait in has for name in names.split())


def test_every_request_is_classified_once() -> None:
    assert having(Trait.NONE) == sorted(kind.__name__ for kind in get_args(Request))


def test_requests_that_show_a_key_wait_for_its_last_write() -> None:
    wrapped = read_committed(Mock(), defaultdict(Mock))

    assert having(Trait.WAITS) == sorted(kind.__name__ for kind in wrapped)


def test_requests_that_need_a_value_load_it() -> None:
    wrapped: dict[type, Handler] = defaultdict(Mock)

    Loading(Mock(), Mock()).wrap(wrapped)

    assert having(Trait.LOADS) == sorted(kind.__name__ for kind in wrapped)


def test_requests_that_write_invalidate_the_near_cache() -> None:
    def invalidates(kind: type) -> bool:
        near, copies = NearEntries(), Mock()
        near.maps["m"] = copies
        near.outdate(Mock(spec=kind, map="m", keys=[b"k"], others=[]))
        return bool(copies.method_calls)

    invalidating = filter(invalidates, get_args(Request))

    assert having(Trait.WRITES) == sorted(kind.__name__ for kind in invalidating)


def test_a_pipeline_accepts_the_requests_for_one_key() -> None:
    assert having(Trait.PIPELINED) == sorted(kind.__name__ for kind in get_args(Part))
