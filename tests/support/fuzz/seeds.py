"""Valid inputs to start from: one or more of every message type, as packets, frames and whole sessions.

The examples are built from the types themselves, so a message added to the protocol is fuzzed from the
day it is added.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Sequence
from enum import Enum
from random import Random
from typing import Any, Final, get_args, get_origin

import msgspec

from cache.cluster.membership.messages import MemberRecord
from cache.cluster.membership.packets import MemberUpdate, Packet, PacketCodec, Part
from cache.cluster.net import frames
from cache.cluster.net.frames import encode_frame
from cache.cluster.net.greetings import Greeting, Hello
from cache.cluster.net.handshake import Handshake, StreamSide, derive_key, new_hello
from cache.store.addresses import At, locate_in_cluster
from tests.support import messages as known

CLUSTER: Final = "fuzzed"
SECRET: Final = "a secret of the fuzzed cluster"
OTHER_SECRET: Final = "the wrong secret, as an attacker has it"
LOCAL_ID: Final = "local#0000000000000001"
LOCAL_ADDRESS: Final = "127.0.0.1:7000"
IDS: Final = tuple(f"{name}#{7:016x}" for name in "bcde")
ADDRESSES: Final = tuple(f"127.0.0.1:{7001 + number}" for number in range(len(IDS)))
NONCE: Final = b"n" * 16

INTS: Final = (0, 1, 2, 3, 7, 300)
TEXTS: Final = ("m", "", LOCAL_ID, *IDS, *ADDRESSES, "status")
BYTES: Final = (b"", b"key", b"\x81\xa3key\x01", b"\x00" * 16)
FLOATS: Final = (-1.0, 0.0, 1.5, 60.0)

REQUESTS: Final[tuple[type, ...]] = get_args(known.REQUESTS)
REPLIES: Final[tuple[type, ...]] = get_args(known.REPLIES)
NOTICES: Final[tuple[type, ...]] = get_args(known.ONE_WAY)
GREETINGS: Final[tuple[type, ...]] = get_args(Greeting)
PARTS: Final[tuple[type, ...]] = get_args(Part)


def example(kind: Any, rng: Random) -> Any:  # noqa: PLR0911  # one for each kind of type
    """Return a valid value of a field's type."""
    if get_origin(kind) is typing.Annotated:
        kind = get_args(kind)[0]
    if isinstance(kind, typing.NewType):
        return example(kind.__supertype__, rng)
    origin, arguments = get_origin(kind), get_args(kind)
    if origin in (types.UnionType, typing.Union):
        return example(rng.choice(arguments), rng)
    if origin is typing.Literal:
        return rng.choice(arguments)
    if origin in (list, Sequence):
        return [example(arguments[0], rng) for _ in range(rng.randrange(3))]
    if origin is frozenset:
        return frozenset({example(arguments[0], rng)})
    if kind == At:
        return locate_in_cluster("m", rng.choice((b"sk", b"sother")))
    if origin is tuple:
        return tuple(example(argument, rng) for argument in arguments if argument is not ...)
    if origin is dict:
        return {example(arguments[0], rng): example(arguments[1], rng)}
    kind = origin or kind
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return _example_of(kind, rng)
    if isinstance(kind, type) and issubclass(kind, tuple):  # A named tuple.
        return tuple(example(field, rng) for field in typing.get_type_hints(kind).values())
    if isinstance(kind, type) and issubclass(kind, Enum):
        return rng.choice(list(kind))
    return _scalar(kind, rng)


def _example_of(kind: type[msgspec.Struct], rng: Random) -> msgspec.Struct:
    """Return an example that the type's own checks accept (columns of one length)."""
    while True:
        try:
            return kind(*(example(field.type, rng) for field in msgspec.structs.fields(kind)))
        except ValueError:
            continue


def _scalar(kind: object, rng: Random) -> object:
    if kind is bool:
        return rng.random() < 0.5
    choices: dict[object, tuple[object, ...]] = {
        int: INTS,
        str: TEXTS,
        bytes: BYTES,
        float: FLOATS,
        types.NoneType: (None,),
        None: (None,),
        Any: (None, 1, "m"),
    }
    return rng.choice(choices[kind])


def a_record(number: int, **changes: Any) -> MemberRecord:  # Any: fields of the record
    """Return the record of one of the members that the fuzzed one knows."""
    record = MemberRecord(
        id=IDS[number],
        address=ADDRESSES[number],
        incarnation=1,
        state=0,
        seniority=2 + number,
        leaving=False,
        weight=1,
        host="h",
        zone="z",
        tags={"a": "b"},
    )
    return msgspec.structs.replace(record, **changes)


def packets(secret: str | None, rng: Random) -> list[bytes]:
    """Return signed packets: each part alone, then mixtures."""
    codec = PacketCodec(cluster_name=CLUSTER, secret=secret)
    known = [_update(number, state) for number in range(len(IDS)) for state in range(4)]
    made = [[example(kind, rng)] for kind in PARTS for _ in range(4)]
    made += [[part] for part in known]
    made += [rng.sample(known, 3) for _ in range(8)]
    made += [[example(rng.choice(PARTS), rng) for _ in range(3)] for _ in range(8)]
    sender = rng.choice(IDS)
    return [codec.sign(Packet(sender=sender, parts=parts)) for parts in made]


def _update(number: int, state: int) -> Part:
    record = a_record(number, state=state, incarnation=state)
    return MemberUpdate(record=record, accuser=IDS[(number + 1) % len(IDS)])


def requests(rng: Random) -> list[bytes]:
    """Return frames with every type of request and one-way message, and a heartbeat."""
    told = [encode_frame(frames.ONE_WAY, 0, _encoded(kind, rng)) for kind in NOTICES]
    return [
        *_bodies(frames.REQUEST, REQUESTS, rng),
        *told,
        encode_frame(frames.PING, 1, b""),
    ]


def replies(rng: Random) -> list[bytes]:
    """Return frames with a reply of every type, addressed to the calls that wait."""
    return [
        *_bodies(frames.REPLY, REPLIES, rng),
        *(encode_frame(frames.PONG, n, b"") for n in (0, 1)),
    ]


def _bodies(kind: int, types_of: tuple[type, ...], rng: Random) -> list[bytes]:
    encode = msgspec.msgpack.encode
    made = [encode_frame(kind, 1 + n % 3, encode(example(t, rng))) for n, t in enumerate(types_of)]
    return [*made, *(b"".join(rng.sample(made, 3)) for _ in range(8))]


def a_hello(member: str = IDS[0], nonce: bytes = NONCE) -> Hello:
    """Return the hello of another member, or of a client."""
    return new_hello(
        cluster_name=CLUSTER,
        partition_count=8,
        member=member,
        address=ADDRESSES[0] if member else "",
        nonce=nonce,
    )


def sessions(role: StreamSide, rng: Random, *, secret: str | None) -> list[bytes]:
    """Return whole streams as one side sends them: greetings, then requests or replies.

    With a secret, the target must accept none of them, because the proofs come from a session with other
    nonces (a replay) or use the wrong secret.
    """
    traffic = requests(rng) if role is StreamSide.INITIATOR else replies(rng)
    other = StreamSide.ACCEPTOR if role is StreamSide.INITIATOR else StreamSide.INITIATOR
    starts: list[bytes] = []
    for used in (secret, None if secret is None else OTHER_SECRET):
        for member in (IDS[0], ""):
            key = derive_key(used)
            one = Handshake(role, a_hello(member), key)
            two = Handshake(other, a_hello(IDS[1], b"o" * 16), key)
            starts.append(greetings(one, two))
    odd = [encode_frame(frames.GREETING, 0, _encoded(kind, rng)) for kind in GREETINGS]
    made = [start + frame for start in starts for frame in rng.sample(traffic, 5)]
    return [*starts, *made, *odd]


def _encoded(kind: type, rng: Random) -> bytes:
    encoded: bytes = msgspec.msgpack.encode(example(kind, rng))
    return encoded


def greetings(one: Handshake, two: Handshake) -> bytes:
    """Run a handshake between two sides; return the bytes that `one` sent."""
    said: list[bytes] = []
    turn = [(one, body) for body in two.start()] + [(two, body) for body in one.start()]
    said += [body for to, body in turn if to is two]
    while turn:
        to, body = turn.pop(0)
        answers = to.receive(body)
        other = two if to is one else one
        turn += [(other, answer) for answer in answers]
        said += answers if to is one else []
    return b"".join(encode_frame(frames.GREETING, 0, body) for body in said)
