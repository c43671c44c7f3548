"""Toxics: the faults of a link, with Toxiproxy's names and attributes.

```
type        attributes                           streams                            packets
latency     latency, jitter (ms)                 delayed by latency ± jitter        the same
bandwidth   rate (kB/s)                          limited to the rate                delayed
slow_close  delay (ms)                           the close is delayed               -
timeout     timeout (ms)                         data lost; closed after timeout    lost
reset_peer  timeout (ms)                         data lost; reset a timeout after   lost
                                                 the first bytes
slicer      average_size, size_variation         small pieces, with pauses          -
            (bytes), delay (µs)
limit_data  bytes                                closed at the limit                -
cut         -                                    stalled, nothing is lost           lost
drop        probability (0..1)                   delayed, as by retransmission      lost
duplicate   probability                          -                                  arrive twice
reorder     probability, delay (ms)              -                                  delayed behind others
```

The last four are extensions. A cut stream resumes when the cut is removed, as TCP does. A `timeout` of 0
discards data, as in Toxiproxy, and closes the stream when it is removed. `toxicity` is the probability that a
toxic applies to a stream or a packet.

Pure. Source: the description of the toxics in Toxiproxy's README (version 2).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, Literal, cast

from cache.testing.proxy.shaping import (
    Delayed,
    FaultTally,
    Limited,
    Narrow,
    Resetting,
    Shaper,
    Sliced,
    SlowClose,
    Swallowing,
    retransmitted,
)

Stream = Literal["upstream", "downstream"]
"""From the client to the server, or back."""

STREAMS: Final[tuple[Stream, Stream]] = ("upstream", "downstream")

Attributes = Mapping[str, float]


class ProxyError(Exception):
    """A failed request, with its HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class ToxicKind:
    """The attributes and the behaviour of one type of toxic."""

    attributes: Mapping[str, float]
    """Names and defaults."""
    stream: Callable[[Attributes, Random, FaultTally], Shaper] | None = None
    """Creates the shaper for one stream. None if the toxic does not affect streams."""
    packet: Callable[[Attributes, Random], Callable[[int, float], list[float]]] | None = None
    """Creates a function from a packet's size and send time to its arrival times. [] means lost."""


def _latency(given: Attributes, rng: Random) -> float:
    drawn = given["latency"] + rng.uniform(-given["jitter"], given["jitter"])
    return max(0.0, drawn) / 1000


def _narrow_packets(given: Attributes, rng: Random) -> Callable[[int, float], list[float]]:
    free_at = 0.0

    def arrivals(size_bytes: int, now: float) -> list[float]:
        nonlocal free_at
        if given["rate"] <= 0:
            return []
        free_at = max(free_at, now) + size_bytes / (given["rate"] * 1000)
        return [free_at]

    return arrivals


def _lost(given: Attributes, rng: Random) -> Callable[[int, float], list[float]]:
    return lambda size_bytes, now: []


KINDS: Final[Mapping[str, ToxicKind]] = {
    "latency": ToxicKind(
        {"latency": 0, "jitter": 0},
        lambda given, rng, tally: Delayed(tally, lambda: _latency(given, rng)),
        lambda given, rng: lambda size_bytes, now: [now + _latency(given, rng)],
    ),
    "bandwidth": ToxicKind(
        {"rate": 0},
        lambda given, rng, tally: Narrow(tally, given["rate"] * 1000),
        _narrow_packets,
    ),
    "slow_close": ToxicKind(
        {"delay": 0}, lambda given, rng, tally: SlowClose(tally, given["delay"] / 1000)
    ),
    "timeout": ToxicKind(
        {"timeout": 0},
        lambda given, rng, tally: Swallowing(tally, given["timeout"] / 1000),
        _lost,
    ),
    "reset_peer": ToxicKind(
        {"timeout": 0},
        lambda given, rng, tally: Resetting(tally, given["timeout"] / 1000),
        _lost,
    ),
    "slicer": ToxicKind(
        {"average_size": 0, "size_variation": 0, "delay": 0},
        lambda given, rng, tally: Sliced(
            tally,
            average=int(given["average_size"]),
            variation=int(given["size_variation"]),
            delay=given["delay"] / 1e6,
            rng=rng,
        ),
    ),
    "limit_data": ToxicKind(
        {"bytes": 0}, lambda given, rng, tally: Limited(tally, int(given["bytes"]))
    ),
    "cut": ToxicKind({}, lambda given, rng, tally: Delayed(tally, lambda: float("inf")), _lost),
    "drop": ToxicKind(
        {"probability": 0},
        lambda given, rng, tally: Delayed(tally, lambda: retransmitted(given["probability"], rng)),
        lambda given, rng: (
            lambda size_bytes, now: [] if rng.random() < given["probability"] else [now]
        ),
    ),
    "duplicate": ToxicKind(
        {"probability": 0},
        None,
        lambda given, rng: (
            lambda size_bytes, now: [now, now] if rng.random() < given["probability"] else [now]
        ),
    ),
    "reorder": ToxicKind(
        {"probability": 0, "delay": 10},
        None,
        lambda given, rng: (
            lambda size_bytes, now: (
                [now + given["delay"] / 1000] if rng.random() < given["probability"] else [now]
            )
        ),
    ),
}
"""Toxic types by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Toxic:
    """One toxic of one proxy."""

    name: str
    type: str
    stream: Stream = "downstream"
    toxicity: float = 1.0
    attributes: Attributes = field(default_factory=dict)
    tally: FaultTally = field(default_factory=FaultTally, compare=False)
    """Counts the affected items, across changes of the attributes."""

    def to_json(self) -> dict[str, Any]:  # Any: JSON
        """Return the toxic in the format of Toxiproxy's API."""
        return {
            "name": self.name,
            "type": self.type,
            "stream": self.stream,
            "toxicity": self.toxicity,
            "attributes": dict(self.attributes),
        }

    def shaper(self, rng: Random) -> Shaper | None:
        """Return a shaper for a new stream, or None if the toxic does not apply to that stream."""
        make = KINDS[self.type].stream
        if make is None or (self.toxicity < 1 and rng.random() >= self.toxicity):
            return None
        return make(self.attributes, rng, self.tally)


def toxic_from_json(given: Mapping[str, Any]) -> Toxic:  # Any: JSON
    """Parse a new toxic.

    Raises:
        ProxyError: 400 if the type, the stream or an attribute is invalid.
    """
    stream = given.get("stream") or "downstream"
    if stream not in STREAMS:
        raise ProxyError(400, "stream was invalid, can be either upstream or downstream")
    kind_name = given.get("type")
    if not isinstance(kind_name, str) or kind_name not in KINDS:
        raise ProxyError(400, "invalid toxic type")
    name = given.get("name") or f"{kind_name}_{stream}"
    if not isinstance(name, str):
        raise ProxyError(400, "bad request body: name is not a string")
    return Toxic(
        name=name,
        type=kind_name,
        stream=cast("Stream", stream),
        toxicity=_number(given, "toxicity", 1.0, most=1.0),
        attributes=_attributes(kind_name, given.get("attributes"), KINDS[kind_name].attributes),
    )


def changed_toxic(toxic: Toxic, given: Mapping[str, Any]) -> Toxic:  # Any: JSON
    """Return a copy of the toxic with the given attributes or toxicity changed.

    Raises:
        ProxyError: 400 if a value is invalid.
    """
    return Toxic(
        name=toxic.name,
        type=toxic.type,
        stream=toxic.stream,
        toxicity=_number(given, "toxicity", toxic.toxicity, most=1.0),
        attributes=_attributes(toxic.type, given.get("attributes"), toxic.attributes),
        tally=toxic.tally,
    )


def _attributes(kind_name: str, given: object, defaults: Attributes) -> dict[str, float]:
    if given is None:
        given = {}
    if not isinstance(given, Mapping):
        raise ProxyError(400, "bad request body: attributes is not an object")
    most = {"probability": 1.0}
    read = {
        name: _number(given, name, value, most=most.get(name)) for name, value in defaults.items()
    }
    if kind_name == "slicer" and not 0 <= read["size_variation"] < read["average_size"]:
        raise ProxyError(400, "bad request body: size_variation is not less than average_size")
    return read


def _number(
    given: Mapping[str, Any],  # Any: JSON
    name: str,
    default: float,
    *,
    most: float | None = None,
) -> float:
    value = given.get(name, default)
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ProxyError(400, f"bad request body: {name} is not a number")
    if not 0 <= value <= (float("inf") if most is None else most):
        limit = "" if most is None else f" to {most:g}"
        raise ProxyError(400, f"bad request body: {name} is {value}, not from 0{limit}")
    return value


class PacketPath:
    """Applies toxics to the packets of one direction of a link."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._stages: dict[str, tuple[Toxic, Callable[[int, float], list[float]]]] = {}

    def add(self, toxic: Toxic) -> None:
        """Add a toxic, replacing any toxic of the same name."""
        make = KINDS[toxic.type].packet
        if make is not None:
            self._stages[toxic.name] = (toxic, make(toxic.attributes, self._rng))

    def remove(self, name: str) -> None:
        """Remove a toxic."""
        self._stages.pop(name, None)

    def arrivals(self, size_bytes: int, now: float) -> list[float]:
        """Return when the copies of a packet sent at `now` arrive; an empty list when it is lost."""
        copies = [now]
        for toxic, stage in self._stages.values():
            if toxic.toxicity < 1 and self._rng.random() >= toxic.toxicity:
                continue
            before = copies
            copies = [arrival for at in before for arrival in stage(size_bytes, at)]
            if copies != before:
                toxic.tally.add()
        return copies
