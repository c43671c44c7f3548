"""The clustered part: an embedded node and the structures it shares with other members.

Names are imported on first use, so that a client or a configuration does not load a whole member.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cache.cluster.admission.requests import JoinRequest
    from cache.cluster.client.client import ClientStats, ClusterClient
    from cache.cluster.client.member import RemoteMember
    from cache.cluster.cluster_events import (
        ClusterEvent,
        ClusterEvents,
        JoinDecided,
        JoinRequested,
        MemberJoined,
        MemberLeft,
        MemberSuspect,
        PartitionLost,
        PartitionMoved,
        SplitMerged,
    )
    from cache.cluster.config import (
        ClusterConfig,
        ConsistentConfig,
        GossipConfig,
        LimitsConfig,
        MapPolicy,
        MapStore,
        StoreConfig,
        TlsConfig,
    )
    from cache.cluster.consistent.consistent import Consistent
    from cache.cluster.consistent.election import ConsistentElection, Leader
    from cache.cluster.consistent.lock import ConsistentLock
    from cache.cluster.consistent.log import ConsistentLog, LogPage, LogRecord
    from cache.cluster.consistent.map import ConsistentMap, ConsistentRegister, Versioned
    from cache.cluster.consistent.numbers import ConsistentCounter, ConsistentIds, ConsistentLatch
    from cache.cluster.consistent.semaphore import ConsistentSemaphore
    from cache.cluster.discovery.base import Discovery, Presence
    from cache.cluster.discovery.callback import PeersFunction
    from cache.cluster.discovery.dns import DnsPeers
    from cache.cluster.discovery.etcd import EtcdPeers
    from cache.cluster.discovery.file import PeersFile
    from cache.cluster.discovery.finder import StaticPeers
    from cache.cluster.discovery.siblings import Siblings, siblings_config
    from cache.cluster.inspection import NodeStats
    from cache.cluster.leaving import DrainReceipt
    from cache.cluster.maps import DistributedLock, DistributedMap
    from cache.cluster.membership.members import Member, MemberState
    from cache.cluster.near.settings import MapStats, NearCache
    from cache.cluster.node import Node
    from cache.cluster.placement.table import Row, Table
    from cache.cluster.raft.status import GroupInfo
    from cache.cluster.replication.healing import MergeReport
    from cache.features.events import EntryEvent, EntryEvents, EventsMissed
    from cache.features.locks import LockToken
    from cache.features.processors import MutableEntry
    from cache.features.queries.conditions import AtLeast, AtMost, Between, LessThan, MoreThan
    from cache.features.topics.plain import (
        Subscription,
        Topic,
        TopicCounts,
        TopicMessage,
        TopicPattern,
    )
    from cache.features.topics.reliable import (
        BEGINNING,
        ReliableMessage,
        ReliableSubscription,
        ReliableTopic,
    )

__all__ = [
    "BEGINNING",
    "AtLeast",
    "AtMost",
    "Between",
    "ClientStats",
    "ClusterClient",
    "ClusterConfig",
    "ClusterEvent",
    "ClusterEvents",
    "Consistent",
    "ConsistentConfig",
    "ConsistentCounter",
    "ConsistentElection",
    "ConsistentIds",
    "ConsistentLatch",
    "ConsistentLock",
    "ConsistentLog",
    "ConsistentMap",
    "ConsistentRegister",
    "ConsistentSemaphore",
    "Discovery",
    "DistributedLock",
    "DistributedMap",
    "DnsPeers",
    "DrainReceipt",
    "EntryEvent",
    "EntryEvents",
    "EtcdPeers",
    "EventsMissed",
    "GossipConfig",
    "GroupInfo",
    "JoinDecided",
    "JoinRequest",
    "JoinRequested",
    "Leader",
    "LessThan",
    "LimitsConfig",
    "LockToken",
    "LogPage",
    "LogRecord",
    "MapPolicy",
    "MapStats",
    "MapStore",
    "Member",
    "MemberJoined",
    "MemberLeft",
    "MemberState",
    "MemberSuspect",
    "MergeReport",
    "MoreThan",
    "MutableEntry",
    "NearCache",
    "Node",
    "NodeStats",
    "PartitionLost",
    "PartitionMoved",
    "PeersFile",
    "PeersFunction",
    "Presence",
    "ReliableMessage",
    "ReliableSubscription",
    "ReliableTopic",
    "RemoteMember",
    "Row",
    "Siblings",
    "SplitMerged",
    "StaticPeers",
    "StoreConfig",
    "Subscription",
    "Table",
    "TlsConfig",
    "Topic",
    "TopicCounts",
    "TopicMessage",
    "TopicPattern",
    "Versioned",
    "siblings_config",
]


def __getattr__(name: str) -> object:
    names_by_module = {
        "admission.requests": "JoinRequest",
        "client.client": "ClientStats ClusterClient",
        "client.member": "RemoteMember",
        "cluster_events": (
            "ClusterEvent ClusterEvents EventsMissed JoinDecided JoinRequested"
            " MemberJoined MemberLeft MemberSuspect PartitionLost PartitionMoved SplitMerged"
        ),
        "config": (
            "ClusterConfig ConsistentConfig GossipConfig LimitsConfig"
            " MapPolicy MapStore StoreConfig TlsConfig"
        ),
        "consistent.consistent": "Consistent",
        "consistent.election": "ConsistentElection Leader",
        "consistent.lock": "ConsistentLock",
        "consistent.log": "ConsistentLog LogPage LogRecord",
        "consistent.map": "ConsistentMap ConsistentRegister Versioned",
        "consistent.numbers": "ConsistentCounter ConsistentIds ConsistentLatch",
        "consistent.semaphore": "ConsistentSemaphore",
        "discovery.base": "Discovery Presence",
        "discovery.callback": "PeersFunction",
        "discovery.dns": "DnsPeers",
        "discovery.etcd": "EtcdPeers",
        "discovery.file": "PeersFile",
        "discovery.finder": "StaticPeers",
        "discovery.siblings": "Siblings siblings_config",
        "inspection": "NodeStats",
        "leaving": "DrainReceipt",
        "maps": "DistributedLock DistributedMap",
        "membership.members": "Member MemberState",
        "near.settings": "MapStats NearCache",
        "node": "Node",
        "placement.table": "Row Table",
        "raft.status": "GroupInfo",
        "replication.healing": "MergeReport",
    }
    homes = {f"cluster.{module}": names for module, names in names_by_module.items()}
    homes |= {
        "features.events": "EntryEvent EntryEvents",
        "features.locks": "LockToken",
        "features.processors": "MutableEntry",
        "features.queries.conditions": "AtLeast AtMost Between LessThan MoreThan",
        "features.topics.plain": "Subscription Topic TopicCounts TopicMessage TopicPattern",
        "features.topics.reliable": "BEGINNING ReliableMessage ReliableSubscription ReliableTopic",
    }
    from importlib import import_module  # noqa: PLC0415  # Keeps `import cache.cluster` fast.

    for module, names in homes.items():
        if name in names.split():
            found: object = getattr(import_module(f"cache.{module}"), name)
            globals()[name] = found
            return found
    raise AttributeError(f"module 'cache.cluster' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
