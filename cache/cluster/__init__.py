"""The clustered part: an embedded node and the structures it shares with other members.

Names are imported on first use, so that a client or a configuration does not load a whole member.
"""

from typing import TYPE_CHECKING

from cache.runtime.exports import lazily

if TYPE_CHECKING:
    from cache.cluster.client.client import ClientStats, ClusterClient
    from cache.cluster.client.near_settings import MapStats, NearCache
    from cache.cluster.client.remote_member import RemoteMember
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
    from cache.cluster.config.discovery import Discovery, Presence
    from cache.cluster.config.siblings import Siblings, siblings_config
    from cache.cluster.events import (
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
    from cache.cluster.hosting.leaving import DrainReceipt
    from cache.cluster.membership.discovery.callback import PeersFunction
    from cache.cluster.membership.discovery.dns import DnsPeers
    from cache.cluster.membership.discovery.etcd import EtcdPeers
    from cache.cluster.membership.discovery.file import PeersFile
    from cache.cluster.membership.discovery.finder import StaticPeers
    from cache.cluster.membership.join_requests import JoinRequest
    from cache.cluster.membership.members import Member, MemberState
    from cache.cluster.monitoring.inspection import NodeStats
    from cache.cluster.node import Node
    from cache.cluster.placement.table import Assignment, Table
    from cache.cluster.raft.status import GroupInfo
    from cache.cluster.replication.healing import MergeReport
    from cache.consistent.consistent import Consistent
    from cache.consistent.election import ConsistentElection, Leader
    from cache.consistent.lock import ConsistentLock
    from cache.consistent.log import ConsistentLog, LogPage, LogRecord
    from cache.consistent.map import ConsistentMap, ConsistentRegister, Versioned
    from cache.consistent.numbers import ConsistentCounter, ConsistentIds, ConsistentLatch
    from cache.consistent.semaphore import ConsistentSemaphore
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
    "Assignment",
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


__getattr__, __dir__ = lazily(
    __name__,
    {
        "cluster.membership.join_requests": "JoinRequest",
        "cluster.client.client": "ClientStats ClusterClient",
        "cluster.client.remote_member": "RemoteMember",
        "cluster.events": (
            "ClusterEvent ClusterEvents EventsMissed JoinDecided JoinRequested"
            " MemberJoined MemberLeft MemberSuspect PartitionLost PartitionMoved SplitMerged"
        ),
        "cluster.config": (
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
        "cluster.config.discovery": "Discovery Presence",
        "cluster.membership.discovery.callback": "PeersFunction",
        "cluster.membership.discovery.dns": "DnsPeers",
        "cluster.membership.discovery.etcd": "EtcdPeers",
        "cluster.membership.discovery.file": "PeersFile",
        "cluster.membership.discovery.finder": "StaticPeers",
        "cluster.config.siblings": "Siblings siblings_config",
        "cluster.monitoring.inspection": "NodeStats",
        "cluster.hosting.leaving": "DrainReceipt",
        "cluster.membership.members": "Member MemberState",
        "cluster.client.near_settings": "MapStats NearCache",
        "cluster.node": "Node",
        "cluster.placement.table": "Assignment Table",
        "cluster.raft.status": "GroupInfo",
        "cluster.replication.healing": "MergeReport",
        "features.events": "EntryEvent EntryEvents",
        "features.locks": "LockToken",
        "features.processors": "MutableEntry",
        "features.queries.conditions": "AtLeast AtMost Between LessThan MoreThan",
        "features.topics.plain": "Subscription Topic TopicCounts TopicMessage TopicPattern",
        "features.topics.reliable": "BEGINNING ReliableMessage ReliableSubscription ReliableTopic",
    },
)
