"""The stream targets: frames in random cuts, and both ends of a connection before and after its handshake."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import accumulate
from random import Random

from cache.cluster.config import KIB, LimitsConfig
from cache.cluster.ids import Address
from cache.cluster.net import frames
from cache.cluster.net.backlog import Backlog
from cache.cluster.net.connection import Connection, ConnectionContext
from cache.cluster.net.frames import FrameParser, encode_frame
from cache.cluster.net.greetings import decode_greeting
from cache.cluster.net.handshake import Handshake, HandshakeState, StreamSide, derive_key
from cache.cluster.net.inbound import InboundConnection, Peer
from cache.cluster.net.link import Link
from cache.cluster.net.messages import (
    Done,
    InternalRequest,
    Reply,
    decode_one_way,
    decode_reply,
    decode_request,
)
from cache.cluster.net.signing import Signer, Verifier
from cache.cluster.raft.messages import RaftEnvelope
from cache.cluster.replication.call_messages import Read
from cache.errors import CacheError, RemoteProtocolError, UnavailableError
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from tests.support.fuzz import seeds
from tests.support.fuzz.base import PushedClock, Stream, Target, cuts, expect
from tests.support.fuzz.mutate import mutate_bytes, mutate_frames

IN_FLIGHT_MAX = 16
LIMITS = LimitsConfig(
    key_bytes_max=KIB,
    value_bytes_max=KIB,
    frame_bytes_max=66 * KIB,
    send_buffer_bytes_max=KIB,
    in_flight_max=IN_FLIGHT_MAX,
)
CALLS = 3
GREETINGS_BYTES_MAX = 2 * (frames.GREETING_BYTES_MAX + frames.LENGTH_BYTES)


class FrameTarget(Target):
    """The parser and the decoders: any cut gives the same frames, and one kind of error."""

    name = "frames"
    mutation = staticmethod(mutate_frames)

    def seeds(self, rng: Random) -> list[bytes]:
        greetings = seeds.sessions(StreamSide.INITIATOR, rng, secret=None)
        return seeds.requests(rng) + seeds.replies(rng) + greetings

    def feed(self, data: bytes) -> str:
        whole, error = self._parse([data])
        pieces, late_error = self._parse(cuts(data))
        expect(whole == pieces or bool(error), "the frames depend on how the bytes are cut")
        expect(error == late_error, f"{error!r} at once, {late_error!r} in pieces")
        outcomes = {self._decode(kind, body) for kind, _, body in pieces}
        return f"{error[:12]} {sorted(outcomes)}"

    def _parse(self, pieces: object) -> tuple[list[frames.Frame], str]:
        parser = FrameParser(LIMITS.frame_bytes_max)
        found: list[frames.Frame] = []
        try:
            for piece in pieces:  # type: ignore[attr-defined]  # any iterable of bytes
                found += parser.feed(piece)
                expect(parser.held_bytes <= LIMITS.frame_bytes_max + 4, "holds too much")
        except RemoteProtocolError as error:
            return found, str(error)
        return found, ""

    def _decode(self, kind: int, body: bytes) -> str:
        decoders: dict[int, Callable[[bytes], object]] = {
            frames.GREETING: decode_greeting,
            frames.REQUEST: decode_request,
            frames.REPLY: decode_reply,
            frames.ONE_WAY: decode_one_way,
        }
        for decode in decoders.values() if kind not in decoders else [decoders[kind]]:
            try:
                return type(decode(body)).__name__
            except RemoteProtocolError as error:
                # The text must be encodable, because it goes into a log and a `Failure`.
                str(error).encode()
        return f"bad {kind}"


class SealTarget(Target):
    """The records of an authenticated stream: any cut opens only bytes that were signed, in order."""

    name = "signs"
    mutation = staticmethod(mutate_bytes)
    KEY = b"k" * 32
    PAYLOADS = tuple(bytes([size % 256]) * size for size in (1, 127, 128, 129, 300))

    def seeds(self, rng: Random) -> list[bytes]:
        signer = Signer(self.KEY)
        return list(accumulate(signer.sign(payload) + payload for payload in self.PAYLOADS))

    def feed(self, data: bytes) -> str:
        opener, opened, outcome = Verifier(self.KEY), b"", "opened"
        try:
            for piece in cuts(data):
                opened += opener.open(piece)
        except RemoteProtocolError as error:
            outcome = str(error)[:11]
        expect(opened in accumulate(self.PAYLOADS, initial=b""), "opened what was not signed")
        return f"{outcome} {len(opened)}"


class StreamTarget(Target):
    """One end of a connection, recreated for each input.

    Args:
        established: whether the input follows a valid handshake. Otherwise it is the whole stream.
    """

    mutation = staticmethod(mutate_frames)
    peer_role: StreamSide

    def __init__(self, *, secret: str | None, established: bool) -> None:
        stage = "after" if established else "before"
        self.name = f"{type(self).__name__.removesuffix('Target').lower()}-{stage}"
        self.name += "" if secret is None else "-secret"
        self._secret = secret
        self._key = derive_key(secret)
        self._established = established
        self._signer: Signer | None = None
        self._metrics = Metrics()
        self._context = ConnectionContext(LIMITS, PushedClock(), Scope("fuzz"), self._metrics)

    def seeds(self, rng: Random) -> list[bytes]:
        if not self._established:
            return seeds.sessions(self.peer_role, rng, secret=self._secret)
        traffic = seeds.requests if self.peer_role is StreamSide.INITIATOR else seeds.replies
        return traffic(rng)

    def greet(self, connection: Connection, stream: Stream) -> None:
        """Complete the handshake as the other side; what `deliver` sends is signed from then on."""
        peer = Handshake(self.peer_role, seeds.a_hello(nonce=b"p" * 16), self._key)
        said = peer.start()
        while connection._handshake.state is not HandshakeState.DONE or said:
            for body in said:
                connection.data_received(encode_frame(frames.GREETING, 0, body))
            connection.flush()
            heard = FrameParser(frames.GREETING_BYTES_MAX).feed(bytes(stream.written))
            stream.written.clear()
            said = [answer for _, _, body in heard for answer in peer.receive(body)]
        keys = peer.stream_keys()
        self._signer = None if keys is None else Signer(keys[0])

    def deliver(self, connection: Connection, stream: Stream, data: bytes) -> str:
        """Deliver `data` in pieces, check the connection's invariants, and return the outcome."""
        before = self._context.malformed.value
        stream.written_bytes = 0
        for piece in cuts(data):
            if not stream.reading:
                stream.drain()
            if not stream.closing:
                signer = self._signer if piece else None
                connection.data_received(piece if signer is None else signer.sign(piece) + piece)
        connection.flush()
        stream.drain()
        connection.flush()
        stream.drain()  # The last replies may have filled the buffer again.
        expect(stream.closing or stream.reading, "a drained stream is not read any more")
        trusted = self._established or self._secret is None
        if not trusted:
            state = connection._handshake.state
            expect(state is not HandshakeState.DONE, "a stranger completed the handshake")
            expect(stream.written_bytes <= GREETINGS_BYTES_MAX, "a stranger was told too much")
        held = connection._parser.held_bytes
        expect(held <= LIMITS.frame_bytes_max + 4, "the parser holds too much")
        malformed = self._context.malformed.value - before
        expect(malformed <= 1, "one connection broke the protocol twice")
        expect(connection.ended or not malformed, "a malformed stream goes on")
        return f"{connection.ended} {connection._handshake.state.name} {malformed}"


class InboundTarget(StreamTarget):
    """The serving end of a connection."""

    peer_role = StreamSide.INITIATOR

    def __init__(self, *, secret: str | None, established: bool) -> None:
        super().__init__(secret=secret, established=established)
        self._handlers = dict.fromkeys(seeds.REQUESTS, self._handle)
        self._one_way_handlers = dict.fromkeys(seeds.NOTICES[1:], self._take_one_way)
        self._handled = 0
        self._late: list[asyncio.Future[Reply]] = []
        self._late_calls = 0

    def _handle(self, request: object, peer: Peer) -> Reply | Awaitable[Reply]:
        """Respond at once, respond late and reject, in rotation."""
        self._handled += 1
        if self._handled % 3 == 0:
            raise UnavailableError(f"refused {request!r}"[:200])
        if self._handled % 3 == 1:
            return Done()
        self._late_calls += not isinstance(request, InternalRequest)
        self._late.append(asyncio.get_running_loop().create_future())
        return self._late[-1]

    def _take_one_way(self, notice: object, peer: Peer) -> None:
        """Fail on every third one-way message, which must not affect the sender."""
        self._handled += 1
        if self._handled % 3 == 0:
            raise UnavailableError(f"not taken: {notice!r}"[:200])

    def feed(self, data: bytes) -> str:
        handshake = Handshake(StreamSide.ACCEPTOR, seeds.a_hello(seeds.LOCAL_ID), self._key)
        ended: list[InboundConnection] = []
        connection = InboundConnection(
            self._context,
            handshake,
            self._handlers,
            self._one_way_handlers,
            ended.append,
            Backlog(LIMITS),
        )
        stream = Stream(connection)
        connection.connection_made(stream)
        if self._established:
            self.greet(connection, stream)
        self._handled = 0
        outcome = self.deliver(connection, stream, data)
        if not self._established and self._secret is not None:
            expect(self._handled == 0, "a stranger's request was handled")
        expect(len(self._late) <= 2 * IN_FLIGHT_MAX, "more requests wait than the reserve allows")
        expect(self._late_calls <= IN_FLIGHT_MAX, "more calls wait than limits.in_flight_max")
        for number, late in enumerate(self._late):
            late.set_result(Done()) if number % 2 else late.cancel()
        self._late.clear()
        self._late_calls = 0
        expect(not connection._held, "frames are held back for ever")
        connection.connection_lost(None)
        expect(len(ended) == 1, f"a connection ended {len(ended)} times")
        expect(connection._handshake_timer is None, "the handshake timer outlived its stream")
        return f"{outcome} {min(self._handled, 3)}"


class LinkTarget(StreamTarget):
    """The calling end of a connection, with pending calls."""

    peer_role = StreamSide.ACCEPTOR

    def feed(self, data: bytes) -> str:
        handshake = Handshake(StreamSide.INITIATOR, seeds.a_hello(seeds.LOCAL_ID), self._key)
        ended: list[Link] = []
        address = Address(seeds.ADDRESSES[0])
        link = Link(self._context, handshake, address, ended.append)
        stream = Stream(link)
        link.connection_made(stream)
        link.flush()
        if self._established:
            self.greet(link, stream)
        calls = [link.loop.create_future() for _ in range(CALLS)]
        for call in calls:
            link.call(Read("m", 1, [0], ["k"]), call, 1e9, 0.0, anybody=False)
        link.notify(RaftEnvelope(b"u", "m/1", b""), 0.0)
        outcome = self.deliver(link, stream, data)
        expect(link._arrived_count <= 1, "the peer confirmed what it was not told")
        answers = [self._answer(call) for call in calls if call.done()]
        if not self._established and self._secret is not None:
            expect(not link.is_open, "a stranger opened the link")
            said = [answer for answer in answers if not answer.endswith("Error")]
            expect(not said, f"a stranger answered a call: {said}")
        for now in (0.0, 1.0, 5.0):
            link.sweep(now)
        link.connection_lost(None)
        expect(len(ended) == 1, f"a link ended {len(ended)} times")
        expect(all(call.done() for call in calls), "a call outlived its link")
        for call in calls:
            self._answer(call)
        return f"{outcome} {sorted(answers)}"

    def _answer(self, call: asyncio.Future[Reply]) -> str:
        error = call.exception()
        expect(error is None or isinstance(error, CacheError), f"a call raised {error!r}")
        return type(call.result() if error is None else error).__name__
