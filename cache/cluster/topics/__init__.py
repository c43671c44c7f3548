"""Publish and subscribe.

`topic.py` and `service.py` deliver at most once, directly between members. `caller.py` and `owner.py` are the
two sides of reliable topics, which store their messages in a partition.
"""

from cache.cluster.topics.caller import (
    BEGINNING,
    ReliableMessage,
    ReliableSubscription,
    ReliableTopic,
)
from cache.cluster.topics.service import TopicCounts
from cache.cluster.topics.subscription import Subscription, TopicMessage
from cache.cluster.topics.topic import Topic, TopicPattern

__all__ = [
    "BEGINNING",
    "ReliableMessage",
    "ReliableSubscription",
    "ReliableTopic",
    "Subscription",
    "Topic",
    "TopicCounts",
    "TopicMessage",
    "TopicPattern",
]
