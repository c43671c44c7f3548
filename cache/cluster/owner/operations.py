"""Operations on one key, as pure functions from the current entry to the entry to store.

They run on the owner without an await between reading and writing, or under the key lock of
write-through. That makes them atomic.
"""

from __future__ import annotations

from typing import Final

from cache.cluster.maps.messages import (
    Modification,
    Modify,
    Value,
)
from cache.cluster.replication.entries import Entry, Stamper
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.wire.encoding import decode_reply, encode_message
from cache.cluster.wire.messages import ENDLESS, Done
from cache.cluster.wire.registry import Reply
from cache.codec import decode_counter, encode_value, with_tags_of
from cache.durations import Default, parse_ttl
from cache.errors import RemoteProtocolError
from cache.keys import Ttl, add_whole

APPLIED: Final = b"\x01"
"""The result "yes" of an operation. None means "no"."""

Outcome = tuple[Entry | None, bytes | None]
"""(entry to store or None for no change, result)."""


def modify(message: Modify, replica: PartitionReplica, stamper: Stamper) -> Outcome:
    """Decide what `message` does to its key.

    Raises:
        WrongTypeError: increment of something that is not a whole number, or beyond 64 bits.
        RemoteProtocolError: unknown operation.
    """
    held = replica.get(message.map, message.key, stamper.now)
    match message.name:
        case Modification.INCREMENT:
            return _increment(message, held, replica, stamper)
        case Modification.ADD:
            return (None, None) if held is not None else (_new(message, stamper), APPLIED)
        case Modification.REPLACE:
            return (None, None) if held is None else (_new(message, stamper), APPLIED)
        case Modification.DELETE:
            return (None, None) if held is None else (stamper.tombstone(), APPLIED)
        case Modification.NOTHING:
            return None, held
        case Modification.POP:
            return (None, None) if held is None else (stamper.tombstone(), held)
        case Modification.TOUCH | Modification.PERSIST:
            ttl = ENDLESS if message.name == Modification.PERSIST else message.ttl
            entry = replica.entry(message.map, message.key)
            if held is None or entry is None:
                return None, None
            return stamper.touched(entry, stamper.expires_at(ttl)), APPLIED
        case Modification.INVALIDATE:
            entry = replica.entry(message.map, message.key)
            if held is None or entry is None:
                return None, None
            return stamper.touched(entry, stamper.now), APPLIED
        case _:
            raise RemoteProtocolError(f"unknown operation {message.name}")


def _new(message: Modify, stamper: Stamper) -> Entry:
    return stamper.live(message.value, stamper.expires_at(message.ttl))


def _increment(
    message: Modify, held: bytes | None, replica: PartitionReplica, stamper: Stamper
) -> Outcome:
    """Add to a counter. Only a new counter gets the time to live of `message`."""
    if held is None:
        if not message.value:  # The caller gave no initial value.
            return None, None
        start, expires_at = decode_counter(message.value), stamper.expires_at(message.ttl)
    else:
        entry = replica.entry(message.map, message.key)
        assert entry is not None, "a live value has an entry"
        start, expires_at = decode_counter(held), entry.expires_at
    value = encode_value(add_whole(start, message.number))
    stored = value if held is None else with_tags_of(held, value)
    return stamper.live(stored, expires_at), value


def wire_ttl(ttl: Ttl, default: float) -> float:
    """Return a time to live in wire form, or `default` if the caller specified none.

    Raises:
        ValueError: `ttl` is not positive, not finite, or malformed.
    """
    if isinstance(ttl, Default):
        return default
    seconds = parse_ttl(ttl)
    return ENDLESS if seconds is None else seconds


def pack_reply(reply: Reply) -> bytes:
    """Encode a reply for the operation's record. `Value` has a short form. The tag 1 is `DROPPED`."""
    if not isinstance(reply, Value):
        return b"\x02" + encode_message(reply)
    return b"" if reply.value is None else b"\x00" + reply.value


def unpack_reply(packed: bytes | None) -> Reply:
    """Decode a recorded reply. None stands for the reply to a plain write."""
    if packed is None:
        return Done()
    if packed[:1] == b"\x02":
        return decode_reply(packed[1:])
    return Value(packed[1:] if packed else None)
