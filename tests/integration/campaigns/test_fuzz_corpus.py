"""The fixed part of fuzzing: valid inputs, mutations that are the same in each run, and saved findings."""

from __future__ import annotations

import gc
import logging
import struct
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Final

import pytest

from cache.cluster.membership.packets import HEADER_BYTES, MemberUpdate, Packet, PacketCodec
from cache.cluster.net import frames
from cache.cluster.net.frames import encode_frame
from cache.cluster.net.handshake import Handshake, StreamSide, derive_key
from tests.support.fuzz import seeds
from tests.support.fuzz.base import Target, Violation
from tests.support.fuzz.mutate import HUGE_HEADERS, LENGTHS, PacketMutation
from tests.support.fuzz.packets import PacketTarget
from tests.support.fuzz.run import CORPUS, Fuzzer, all_targets, replay
from tests.support.fuzz.streams import FrameTarget, InboundTarget, LinkTarget, StreamTarget

MUTATIONS: Final = 2000
"""Mutations fed to each target, the same ones in every run."""

NAMES: Final = [target.name for target in all_targets()]
SAVED: Final = sorted(CORPUS.glob("*.bin"))
NESTED: Final = b"\x91" * 3000
HOSTILE_BODIES: Final = (
    *(b"", b"\xc1", NESTED, b"\x81\xa1a" * 1500, b"\x92\x01", b"\x00" * 64, b"\xff" * 64),
    *(b"\x93\x14\xc2" + header for header in HUGE_HEADERS),
    *HUGE_HEADERS,
)


@pytest.fixture(autouse=True)
def without_collector():
    """A finalizer of another test's garbage would fail at the bottom of a nested input."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Disable logging, because invalid inputs would log thousands of lines."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def test_each_message_has_examples() -> None:
    """A field of a type that the fuzzer cannot draw fails in the quick suite already."""
    rng = Random(1)
    for kind in (*seeds.REQUESTS, *seeds.REPLIES, *seeds.NOTICES, *seeds.GREETINGS, *seeds.PARTS):
        assert isinstance(seeds.example(kind, rng), kind)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
async def test_valid_inputs_and_fixed_mutations_find_nothing(name: str, tmp_path: Path) -> None:
    """A short run of the fuzzer with a fixed seed passes for each target."""
    targets = [target for target in all_targets() if target.name == name]
    fuzzer = Fuzzer(targets, 1, tmp_path)

    await fuzzer.run(MUTATIONS)

    assert {} == fuzzer.failures
    assert fuzzer.pools[0].outcomes


@pytest.mark.parametrize("path", SAVED, ids=lambda path: path.name)
async def test_saved_findings_are_fixed(path: Path) -> None:
    """A fixed bug leaves its input behind."""
    await replay(path.read_bytes(), all_targets())  # noqa: ASYNC240  (a small file)


@pytest.mark.parametrize("secret", [None, seeds.SECRET])
async def test_hostile_bodies_with_a_good_sign_are_dropped(secret: str | None) -> None:
    """Huge counts, deep nesting and an empty body each count as one dropped packet."""
    target = PacketTarget(secret)
    await target.reset()
    mutation = PacketMutation(seeds.CLUSTER, secret)

    outcomes = {target.feed(mutation._sign(body, Random(1))) for body in HOSTILE_BODIES}

    assert outcomes <= {"malformed", "too_short"}


@pytest.mark.parametrize("secret", [None, seeds.SECRET])
async def test_updates_with_addresses_of_nobody_are_survived(secret: str | None) -> None:
    """`send_packet` never raises, whatever text an update gave for an address."""
    target = PacketTarget(secret)
    await target.reset()
    codec = PacketCodec(cluster_name=seeds.CLUSTER, secret=secret)
    texts = ["x", "a..b:1", "a" * 70 + ".b:1", "☃" * 80 + ":1", "h:99999", "[::1", "\x00:1"]

    for number, text in enumerate(texts):
        record = seeds.a_record(0, id=f"m{number}#1", address=text)
        update = MemberUpdate(record=record, accuser=record.id)
        outcome = target.feed(codec.sign(Packet(sender=seeds.IDS[0], parts=[update])))
        assert outcome.startswith("accepted")


@pytest.mark.parametrize("length", LENGTHS)
def test_any_length_is_one_kind_of_error_or_a_wait(length: int) -> None:
    """The parser handles lengths from 0 to 2^32 - 1, whole or in pieces."""
    header = struct.pack(">IBQ", length, frames.REQUEST, 1)

    outcome = FrameTarget().feed(header)

    assert outcome in {"frame length []", " []", " ['bad 2']"}


@pytest.mark.parametrize("kind", [InboundTarget, LinkTarget])
@pytest.mark.parametrize("secret", [None, seeds.SECRET])
@pytest.mark.parametrize("established", [False, True])
async def test_hostile_bodies_end_a_connection(
    kind: type[StreamTarget], secret: str | None, *, established: bool
) -> None:
    """Each hostile body closes the connection, at either end, before and after the handshake."""
    target = kind(secret=secret, established=established)
    frame = frames.GREETING if not established else frames.REQUEST
    if established and target.peer_role is StreamSide.ACCEPTOR:
        frame = frames.REPLY

    for body in HOSTILE_BODIES:
        assert target.feed(encode_frame(frame, 1, body)).startswith("True")
        assert target.feed(encode_frame(frames.ONE_WAY, 0, body)).startswith("True")


class _Broken(Target):
    """A target with a planted bug: two inputs in a row that begin with the same byte."""

    name = "broken"
    mutation = staticmethod(lambda data, other, rng: rng.randbytes(2))

    def __init__(self) -> None:
        self._last = b""

    def seeds(self, rng: Random) -> list[bytes]:
        return [b"a"]

    async def reset(self) -> None:
        self._last = b""

    def feed(self, data: bytes) -> str:
        last, self._last = self._last, data[:1]
        if last == self._last:
            raise Violation("planted")
        return "fine"


async def test_a_planted_bug_is_found_written_and_replayed(tmp_path: Path) -> None:
    """The fuzzer is able to fail, and it saves the earlier inputs that reproduce the failure."""
    fuzzer = Fuzzer([_Broken()], 0, tmp_path)

    await fuzzer.run(2000)

    (path,) = fuzzer.failures.values()
    with pytest.raises(Violation, match="planted"):
        await replay(path.read_bytes(), [_Broken()])


async def test_an_answer_to_a_stranger_would_be_noticed() -> None:
    """The target verifies MACs independently, so it detects a codec that accepts forged packets."""
    target = PacketTarget(seeds.SECRET)
    await target.reset()
    assert target._service is not None
    target._service._codec = PacketCodec(cluster_name=seeds.CLUSTER, secret=seeds.OTHER_SECRET)
    packet = Packet(sender=seeds.IDS[0], parts=[])
    payload = target._service._codec.sign(packet)
    assert len(payload) > HEADER_BYTES

    with pytest.raises(Violation, match="unauthenticated packet"):
        target.feed(payload)


@pytest.mark.parametrize("kind", [InboundTarget, LinkTarget])
async def test_a_stranger_who_guessed_the_secret_would_be_noticed(
    kind: type[StreamTarget],
) -> None:
    """The handshake check fires for a peer that has the right key and knows the nonces in advance."""
    target = kind(secret=seeds.SECRET, established=False)
    role, key = target.peer_role, derive_key(seeds.SECRET)
    ours = StreamSide.ACCEPTOR if role is StreamSide.INITIATOR else StreamSide.INITIATOR
    stranger = Handshake(role, seeds.a_hello(), key)
    said = seeds.greetings(stranger, Handshake(ours, seeds.a_hello(seeds.LOCAL_ID), key))

    with pytest.raises(Violation, match="completed the handshake"):
        target.feed(said)
