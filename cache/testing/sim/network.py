"""The simulated network: hosts, directed links with faults, packets and streams.

Streams are ordered and reliable like TCP, and as slow to detect that the other end is gone. A segment that
meets a cut is retransmitted after 0.2 s, then 0.4 s, 0.8 s and so on, so after a heal data flows only from
the next retransmission. A connection to a paused process succeeds. A killed process closes its connections,
and resets those with unread data. A host that is cut off sends nothing, unless a firewall resets in its name.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from cache.cluster.ids import Address, parse_address
from cache.cluster.net.transport import PacketHandler, ProtocolFactory
from cache.testing.sim.kernel import Kernel, ProcessLane, Work
from cache.testing.sim.loop import SimLoop

PACKET_BYTES_MAX: Final = 65_507
BACKLOG_MAX: Final = 4096
"""Packets and segments waiting for one process; more packets are dropped."""

RETRANSMIT_FIRST: Final = 0.2
RETRANSMIT_MAX: Final = 120.0
CONNECT_FIRST: Final = 1.0
CONNECT_TIME: Final = 127.0
"""Seconds after which connecting to an unreachable host fails."""

WINDOW_BYTES: Final = 256 * 1024
"""Maximum bytes in flight or unread by the other process."""

HIGH_WATER: Final = 64 * 1024

FIN: Final = "fin"
RESET: Final = "reset"


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkConditions:
    """Conditions of one direction between two hosts."""

    latency: float = 0.0003
    """Minimum one-way delay in seconds."""
    jitter: float = 0.0002
    """Maximum random extra delay in seconds."""
    loss: float = 0.0
    """Fraction of packets that are lost. Stream segments are delayed by a retransmission instead."""
    duplicate: float = 0.0
    """Fraction of packets that arrive twice."""
    reorder: float = 0.0
    """Fraction of packets that are delayed by ten times the latency."""
    bandwidth: float = 0.0
    """Bytes per second of streams; 0 is unlimited."""


class SimNetwork:
    """The listening addresses, open streams and link conditions of one simulated world."""

    def __init__(self, kernel: Kernel) -> None:
        self.kernel = kernel
        self.rng = kernel.random("network")
        self.default = LinkConditions()
        self.listening: dict[Address, SimTransport] = {}
        self.affected: dict[str, int] = {}
        """How many packets and segments each kind of fault touched."""
        self._links: dict[tuple[str, str], LinkConditions] = {}
        self._cuts: dict[tuple[str, str], bool] = {}
        """The directions that are cut, each with whether a firewall answers streams with a reset."""
        self._next_port = 20_000
        self.next_ephemeral = 40_000
        self.streams: dict[SimStream, None] = {}
        """Open ends of connections."""
        self.kernel_lane = ProcessLane(kernel, "network", lambda: None)
        """Work of the operating systems, which goes on while a process is paused."""

    # -- conditions --------------------------------------------------------------------------

    def link(self, source: str, target: str) -> LinkConditions:
        """Return the conditions from one host to another."""
        return self._links.get((source, target), self.default)

    def set_link(self, source: str, target: str, **conditions: float) -> None:
        """Change some conditions of one direction."""
        changed = replace(self.link(source, target), **conditions)
        self._links[source, target] = changed

    def reset_link(self, source: str, target: str) -> None:
        """Let one direction have the default conditions again."""
        self._links.pop((source, target), None)

    def cut(self, source: str, target: str, *, resets: bool = False) -> None:
        """Stop everything in one direction. With `resets`, a segment gets its sender a reset."""
        self._cuts[source, target] = resets

    def resets(self, source: str, target: str) -> bool:
        """Return whether a firewall resets the streams of a direction."""
        return self._cuts.get((source, target), False)

    def partition(self, groups: Iterable[Iterable[str]]) -> None:
        """Cut every pair of hosts in different groups, both ways."""
        lists = [list(group) for group in groups]
        for group in lists:
            for other in lists:
                if group is not other:
                    for source in group:
                        for target in other:
                            self.cut(source, target)

    def heal(self) -> None:
        """Undo all cuts."""
        self._cuts.clear()

    def blocked(self, source: str, target: str) -> bool:
        """Return whether a direction is cut. If it is, count one blocked transmission."""
        if (source, target) in self._cuts:
            self.count("cut")
            return True
        return False

    def count(self, fault: str) -> None:
        """Count one packet or segment that `fault` affected."""
        self.affected[fault] = self.affected.get(fault, 0) + 1

    def delay(self, link: LinkConditions) -> float:
        """Draw a one-way delay in seconds."""
        return link.latency + self.rng.uniform(0, link.jitter)

    # -- addresses ---------------------------------------------------------------------------

    def bind(self, address: Address, transport: SimTransport) -> Address:
        """Let a transport listen; port 0 takes a free one.

        Raises:
            OSError: the address is taken.
        """
        host, port = parse_address(address)
        if port == 0:
            self._next_port += 1
            address = Address(f"{host}:{self._next_port}")
        if address in self.listening:
            raise OSError(98, f"address {address} is already in use")
        self.listening[address] = transport
        return address

    # -- packets -----------------------------------------------------------------------------

    def send_packet(self, source: Address, target: Address, payload: bytes) -> None:
        """Send one packet, subject to the link."""
        if len(payload) > PACKET_BYTES_MAX:
            self.count("oversized")
            return
        here, there = parse_address(source)[0], parse_address(target)[0]
        if self.blocked(here, there):
            return
        link = self.link(here, there)
        if link.loss and self.rng.random() < link.loss:
            self.count("loss")
            return
        copies = 1
        if link.duplicate and self.rng.random() < link.duplicate:
            self.count("duplicate")
            copies = 2
        for _ in range(copies):
            delay = self.delay(link)
            if link.reorder and self.rng.random() < link.reorder:
                self.count("reorder")
                delay += 10 * link.latency
            self._deliver(source, target, payload, delay)

    def _deliver(self, source: Address, target: Address, payload: bytes, delay: float) -> None:
        transport = self.listening.get(target)
        if transport is None:
            return
        lane = transport.loop.lane
        if len(lane.ready) > BACKLOG_MAX:
            self.count("overflow")
            return
        call = Work(lambda: transport.receive_packet(source, payload))
        self.kernel.at(self.kernel.now + delay, lane, call)


class SimStream(asyncio.Transport):
    """One end of a simulated connection."""

    def __init__(self, network: SimNetwork, loop: SimLoop, local: Address, remote: Address) -> None:
        super().__init__()
        self._network = network
        self._loop = loop
        self._local, self._remote = parse_address(local), parse_address(remote)
        self._protocol: asyncio.Protocol | None = None
        self.peer: SimStream | None = None
        self._outbox: deque[bytes | str] = deque()
        self._outbox_bytes = 0
        self._unread_bytes = 0
        self._retry = RETRANSMIT_FIRST
        self._waiting = False
        self._arrives_at = 0.0
        self._line_free_at = 0.0
        """When the last byte put on a line of limited bandwidth has left."""
        self._inbox: deque[bytes | str] = deque()
        self._reading = True
        self._closing = False
        self._lost = False
        self._write_paused = False
        self._high, self._low = HIGH_WATER, HIGH_WATER // 4

    def attach(self, protocol: asyncio.Protocol) -> None:
        """Set the protocol of this end and deliver the data that arrived earlier."""
        self._protocol = protocol
        protocol.connection_made(self)
        self._drain_inbox()

    # -- asyncio.Transport -------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes."""
        if self._closing or self._lost or not data:
            return
        if (
            len(data) > WINDOW_BYTES
            and self._network.link(self._local[0], self._remote[0]).bandwidth
        ):
            # The buffer drains gradually, as a socket's does.
            starts = range(0, len(data), WINDOW_BYTES)
            self._outbox.extend(bytes(data[start : start + WINDOW_BYTES]) for start in starts)
        else:
            self._outbox.append(bytes(data))
        self._outbox_bytes += len(data)
        self._pump()
        if self._outbox_bytes > self._high and not self._write_paused:
            self._write_paused = True
            if self._protocol is not None:
                self._protocol.pause_writing()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Send several buffers as one segment."""
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        """Close after everything written has been sent."""
        if not self._closing:
            self._closing = True
            self._outbox.append(FIN)
            self._pump()
            self._loop.call_soon(self._lose, None)

    def abort(self) -> None:
        """Close at once; the other end is reset."""
        if self._lost:
            return
        self.reset()
        self._closing = True
        self._loop.call_soon(self._lose, None)

    def reset(self) -> None:
        """Drop what was not sent and reset the other end."""
        self._outbox.clear()
        self._outbox_bytes = 0
        self._outbox.append(RESET)
        self._pump()

    def is_closing(self) -> bool:
        """Return whether this end is closed or closing."""
        return self._closing or self._lost

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes written but not yet sent."""
        return self._outbox_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set when `pause_writing` and `resume_writing` are called."""
        self._high = HIGH_WATER if high is None else high
        self._low = self._high // 4 if low is None else low

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Return (low, high)."""
        return self._low, self._high

    def pause_reading(self) -> None:
        """Buffer incoming data instead of delivering it."""
        self._reading = False

    def resume_reading(self) -> None:
        """Deliver buffered and future data."""
        self._reading = True
        self._loop.call_soon(self._drain_inbox)

    def is_reading(self) -> bool:
        """Return whether incoming data is delivered."""
        return self._reading

    def get_extra_info(self, name: str, default: Any = None) -> Any:  # Any: as in asyncio
        """Return "peername" or "sockname", and `default` for any other name."""
        match name:
            case "peername":
                return self._remote
            case "sockname":
                return self._local
            case _:
                return default

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Change the protocol."""
        assert isinstance(protocol, asyncio.Protocol), "streams carry bytes"
        self._protocol = protocol

    # -- the wire ----------------------------------------------------------------------------

    def _pump(self) -> None:
        """Send as many segments as the link and the window allow."""
        network, kernel = self._network, self._network.kernel
        here, there = self._local[0], self._remote[0]
        while self._outbox and not self._waiting and self._unread_bytes < WINDOW_BYTES:
            if network.blocked(here, there):
                if network.resets(here, there):
                    self._outbox.clear()
                    self._outbox_bytes = 0
                    kernel.at(
                        kernel.now + network.default.latency, self.lane(), Work(self._on_reset)
                    )
                    return
                self._waiting = True
                delay, self._retry = self._retry, min(2 * self._retry, RETRANSMIT_MAX)
                kernel.at(kernel.now + delay, self._loop_lane(), Work(self._pump_again))
                return
            self._retry = RETRANSMIT_FIRST
            segment = self._outbox.popleft()
            self._put_on_the_way(segment, here, there)
        if self._write_paused and self._outbox_bytes <= self._low:
            kernel.at(kernel.now, self._loop.lane, Work(self._resume_writing))

    def _on_reset(self) -> None:
        self.arrive(RESET)

    def _resume_writing(self) -> None:
        """Notify the protocol on its own loop. `_pump` runs outside it, even while the process is paused."""
        if self._write_paused and self._outbox_bytes <= self._low:
            self._write_paused = False
            if self._protocol is not None and not self._lost:
                self._protocol.resume_writing()

    def _put_on_the_way(self, segment: bytes | str, here: str, there: str) -> None:
        network, kernel = self._network, self._network.kernel
        link = network.link(here, there)
        delay = network.delay(link)
        size = len(segment) if isinstance(segment, bytes) else 0
        if size:
            self._outbox_bytes -= size
            self._unread_bytes += size
        if link.loss and network.rng.random() < link.loss:
            network.count("segment_delay")
            delay += RETRANSMIT_FIRST
        begins_at = max(kernel.now, self._line_free_at) if link.bandwidth else kernel.now
        if link.bandwidth:
            begins_at += size / link.bandwidth
            self._line_free_at = begins_at
        self._arrives_at = max(self._arrives_at, begins_at + delay)
        peer = self.peer
        assert peer is not None, "both ends are made together"
        kernel.at(self._arrives_at, peer.lane(), Work(lambda: peer.arrive(segment)))

    def lane(self) -> ProcessLane:
        """Return the lane on which this end's data arrives."""
        return self._loop.lane

    def _loop_lane(self) -> ProcessLane:
        """Return the lane for retransmissions, which runs even while the process is paused or dead."""
        return self._network.kernel_lane

    def _pump_again(self) -> None:
        self._waiting = False
        self._pump()

    def arrive(self, segment: bytes | str) -> None:
        """Receive a segment from the other end."""
        if self._lost:
            if segment != RESET and self.peer is not None:
                self.reset()  # This end is closed.
            return
        self._inbox.append(segment)
        if self._protocol is not None:
            self._drain_inbox()

    def _drain_inbox(self) -> None:
        while self._inbox and self._reading and not self._lost and self._protocol is not None:
            segment = self._inbox.popleft()
            if segment == RESET:
                self._lose(ConnectionResetError(104, "connection reset by peer"))
            elif segment == FIN:
                self._protocol.eof_received()
                self.close()
            else:
                assert isinstance(segment, bytes), "markers were dealt with above"
                if self.peer is not None:
                    self.peer.consumed(len(segment))
                if not self._closing:
                    self._protocol.data_received(segment)

    def consumed(self, size: int) -> None:
        """Open the window by `size` bytes that the other process has read."""
        self._unread_bytes -= size
        if self._outbox and not self._waiting:
            kernel = self._network.kernel
            kernel.at(kernel.now, self._network.kernel_lane, Work(self._pump))

    def _lose(self, error: Exception | None) -> None:
        if not self._lost:
            self._lost = self._closing = True
            self._network.streams.pop(self, None)
            if self._protocol is not None:
                self._protocol.connection_lost(error)

    def die(self) -> None:
        """Close as the kernel does for a killed process: in order, unless data is unread or unsent."""
        self._lost = self._closing = True
        if self._inbox or self._outbox or (self.peer is not None and self.peer._unread_bytes):
            self.reset()
        else:
            self._outbox.append(FIN)
            self._pump()


class SimTransport:
    """`cache.cluster.net.transport.Transport` on the simulated network."""

    has_other_users = False

    def __init__(self, network: SimNetwork, loop: SimLoop, bind: Address) -> None:
        self._network = network
        self.loop = loop
        self._address = bind
        self._on_packet: PacketHandler | None = None
        self._on_stream: ProtocolFactory | None = None
        self._listening = False

    async def listen(self, on_packet: PacketHandler, on_stream: ProtocolFactory) -> Address:
        """Bind packets and streams."""
        self._address = self._network.bind(self._address, self)
        self._on_packet, self._on_stream = on_packet, on_stream
        self._listening = True
        return self._address

    def send_packet(self, to: Address, payload: bytes) -> None:
        """Send one packet, best effort."""
        if self._listening:
            self._network.send_packet(self._address, to, payload)

    def receive_packet(self, source: Address, payload: bytes) -> None:
        """Pass an incoming packet to the handler."""
        if self._on_packet is not None and self._listening:
            self._on_packet(source, payload)

    async def connect(self, to: Address, protocol_factory: ProtocolFactory) -> SimStream:
        """Open a stream."""
        network = self._network
        here, there = parse_address(self._address)[0], parse_address(to)[0]
        wait, waited = CONNECT_FIRST, 0.0
        while network.blocked(here, there) or network.blocked(there, here):
            if network.resets(here, there):
                await asyncio.sleep(network.default.latency)
                raise ConnectionRefusedError(111, f"connection to {to} refused")
            if waited >= CONNECT_TIME:
                raise TimeoutError(110, f"connect to {to} timed out")
            await asyncio.sleep(wait)
            waited, wait = waited + wait, 2 * wait
        forth = network.delay(network.link(here, there))
        back = network.delay(network.link(there, here))
        await asyncio.sleep(forth)
        listener = network.listening.get(to)
        if listener is None:
            await asyncio.sleep(back)
            raise ConnectionRefusedError(111, f"connection to {to} refused")
        network.next_ephemeral += 1
        local = Address(f"{here}:{network.next_ephemeral}")
        mine = SimStream(network, self.loop, local, to)
        theirs = SimStream(network, listener.loop, to, local)
        mine.peer, theirs.peer = theirs, mine
        network.streams.update({mine: None, theirs: None})
        listener.accept(theirs)
        await asyncio.sleep(back)
        mine.attach(protocol_factory())
        return mine

    def accept(self, stream: SimStream) -> None:
        """Accept a stream. A paused process sees it when it resumes."""
        on_stream = self._on_stream
        assert on_stream is not None, "only a listening transport is connected to"
        kernel = self._network.kernel
        kernel.at(kernel.now, self.loop.lane, Work(lambda: stream.attach(on_stream())))

    async def close(self) -> None:
        """Stop listening and abort every stream."""
        self.unbind()
        for stream in [s for s in self._network.streams if s.lane() is self.loop.lane]:
            stream.abort()

    def unbind(self) -> None:
        """Stop listening."""
        if self._network.listening.get(self._address) is self:
            del self._network.listening[self._address]
        self._listening = False
