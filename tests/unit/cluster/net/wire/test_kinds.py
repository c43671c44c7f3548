"""Each message has a kind, and a tag of its own."""

from __future__ import annotations

from collections import Counter
from typing import get_args

import msgspec

from cache.cluster.net.greetings import Greeting
from cache.cluster.raft.messages import RaftMessage
from cache.cluster.replication.messages import Item
from tests.support.messages import MODULES, ONE_WAY, REPLIES, REQUESTS


def tagged_classes() -> set[type[msgspec.Struct]]:
    return {
        value
        for module in MODULES
        for value in vars(module).values()
        if isinstance(value, type)
        and issubclass(value, msgspec.Struct)
        and value.__module__ == module.__name__
        and value.__struct_config__.tag is not None
        and value.__struct_config__.tag != 0
        and value not in get_args(Item)  # They have a decoder and tags of their own.
    }


def test_tags_are_unique() -> None:
    """A decoder notices a repeated tag only within its own union."""
    uses = Counter(message.__struct_config__.tag for message in tagged_classes())

    assert [] == [tag for tag, count in uses.items() if count > 1]


def test_every_message_has_a_kind() -> None:
    """A peer cannot decode one without. Messages between Raft replicas have their own decoder."""
    defined = {message for message in tagged_classes() if not issubclass(message, RaftMessage)}

    assert defined == set(get_args(REQUESTS | REPLIES | ONE_WAY | Greeting))
