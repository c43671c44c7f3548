"""The protocol version rises with every change of the wire."""

import hashlib
from typing import get_args, get_type_hints

import msgspec
from msgspec import inspect

from cache.cluster.membership import packets
from cache.cluster.net import frames
from cache.cluster.net.greetings import Greeting
from cache.cluster.net.messages import PROTOCOL_VERSION
from cache.cluster.replication.messages import Item
from cache.cluster.replication.operations import CallerOperation
from tests.support.messages import ONE_WAY, REPLIES, REQUESTS

DIGESTS = {
    6: "1159e6cf5d2953c9",
    7: "9449c13b56b4e239",
    8: "9eef8dd7b1d86518",
    9: "5692ea70bc711ed4",
}
"""The schema of each version. The entry of a released version never changes."""


def shape(kind, within=()):
    """Return what decides the bytes of a type: tags, order, types and bounds, but no names."""
    match kind:
        case inspect.StructType() if kind.cls in within:
            return within.index(kind.cls)
        case inspect.StructType():
            inside = (*within, kind.cls)
            fields = [
                (kind.array_like or one.encode_name, one.required, shape(one.type, inside))
                for one in kind.fields
            ]
            return kind.tag, kind.array_like, fields
        case inspect.UnionType():
            return sorted(repr(shape(one, within)) for one in kind.types)
        case inspect.EnumType():
            return [one.value for one in kind.cls]
        case inspect.Type():
            parts = msgspec.structs.asdict(kind).items()
            given = [(name, shape(part, within)) for name, part in parts if part is not None]
            return type(kind).__name__, given
        case tuple():
            return [shape(one, within) for one in kind]
        case _:
            return kind


def digest_of(*types):
    layout = frames.HEADER.format, [shape(inspect.type_info(one)) for one in types]
    return hashlib.sha256(repr(layout).encode()).hexdigest()[:16]


def wire_digest():
    streams = REQUESTS, REPLIES, ONE_WAY, Greeting
    operations = sorted(get_args(CallerOperation), key=lambda one: one.__name__)
    results = [get_type_hints(one.apply)["return"] for one in operations]
    return digest_of(*streams, packets.Packet, Item, *operations, *results)


def test_the_wire_is_that_of_its_version():
    assert DIGESTS.get(PROTOCOL_VERSION) == wire_digest(), (
        f'the wire has changed: raise PROTOCOL_VERSION, and add "{wire_digest()}" to DIGESTS'
    )


def test_the_digest_follows_tags_and_types_but_not_names():
    def message(name="A", fields=(("a", int),), tag=1):
        return digest_of(msgspec.defstruct(name, fields, tag=tag, array_like=True))

    changed = message(tag=2), message(fields=[("a", str)]), message(fields=[("a", int), ("b", int)])

    assert message() == message("B", [("b", int)])
    assert 4 == len({message(), *changed})
