"""Calls between endpoints on loopback: answers, errors, limits and batching."""

from __future__ import annotations

import asyncio
import inspect
import socket
from typing import Any

import pytest

from cache.cluster.client.messages import Drain
from cache.cluster.ids import Address
from cache.cluster.net import frames
from cache.cluster.net.frames import encode_frame
from cache.cluster.net.messages import Done, encode_message
from cache.cluster.net.rpc import Peer
from cache.cluster.replication.call_messages import FetchRoutes, Read, ReadValues, RunOperations
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    IndeterminateError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
)
from tests.unit.cluster.net.support import (
    GET,
    LOOPBACK,
    Endpoint,
    Endpoints,
    eventually,
    get,
    key_of,
    put,
    value_of,
)


def _echo(request: Read, peer: Peer) -> ReadValues:
    return ReadValues([key_of(request)])


def _never(request: Any, peer: Peer) -> asyncio.Future[Any]:  # Any: no request is looked at
    return asyncio.get_running_loop().create_future()


async def _pair(endpoints: Endpoints, **limits: Any) -> tuple[Endpoint, Endpoint]:  # Any: values
    caller, server = await endpoints.member(limits), await endpoints.member(limits)
    return caller, server


# -- answers -----------------------------------------------------------------------------------------


async def test_call_returns_the_handlers_reply(endpoints: Endpoints) -> None:
    """A synchronous handler answers in the tick in which the request arrives."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _echo)

    assert await caller.rpc.call(server.address, GET, timeout=5) == ReadValues([b"key"])
    assert server.count("requests") == 1


async def test_handler_may_be_a_coroutine_or_return_a_future(endpoints: Endpoints) -> None:
    """A request that must wait is answered when it is ready."""
    caller, server = await _pair(endpoints)
    ready: asyncio.Future[Done] = asyncio.get_running_loop().create_future()

    async def wait(request: RunOperations, peer: Peer) -> Done:
        return await ready

    server.rpc.register(RunOperations, wait)
    server.rpc.register(Drain, lambda request, peer: ready)
    calls = [
        caller.rpc.call(server.address, request, timeout=5) for request in (put(b"v"), Drain())
    ]
    await eventually(lambda: server.count("requests") == 2)
    assert not any(call.done() for call in calls)

    ready.set_result(Done())

    assert await asyncio.gather(*calls) == [Done(), Done()]


async def test_handler_knows_who_calls(endpoints: Endpoints) -> None:
    """The peer is what its hello said: a member with its address, or a client with neither."""
    caller, server = await _pair(endpoints)
    client = endpoints.client()
    seen: list[Peer] = []

    def remember(request: Drain, peer: Peer) -> Done:
        seen.append(peer)
        return Done()

    server.rpc.register(Drain, remember)
    await caller.rpc.call(server.address, Drain(), timeout=5)
    await client.rpc.call(server.address, Drain(), timeout=5)

    assert seen[0].address == caller.address
    assert seen[0].member is not None
    assert seen[0].member.startswith("m1#")
    assert seen[1] == Peer(None, None)


async def test_a_thousand_calls_share_one_connection(endpoints: Endpoints) -> None:
    """Calls are multiplexed; every one gets its own answer."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _echo)

    calls = [
        caller.rpc.call(server.address, get(b"%d" % number), timeout=10) for number in range(1000)
    ]

    assert await asyncio.gather(*calls) == [ReadValues([b"%d" % number]) for number in range(1000)]
    assert caller.count("links_opened") == 1
    assert server.count("inbound_connections") == 1


async def test_call_to_oneself_is_a_call(endpoints: Endpoints) -> None:
    """The own address is not special."""
    member = await endpoints.member()
    member.rpc.register(Read, _echo)

    assert await member.rpc.call(member.address, GET, timeout=5) == ReadValues([b"key"])


async def test_large_values_pass_both_ways(endpoints: Endpoints) -> None:
    """Large bodies are written in pieces and received whole."""
    caller, server = await _pair(endpoints)
    big = bytes(range(256)) * 20_000
    server.rpc.register(RunOperations, lambda request, peer: ReadValues([value_of(request)]))
    request = put(big)

    calls = [caller.rpc.call(server.address, request, timeout=10) for _ in range(3)]

    assert await asyncio.gather(*calls) == [ReadValues([big])] * 3


def _watch_writes(
    caller: Endpoint, server: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> list[tuple[str, int]]:
    """Return a list that will name the end and the bytes of each write."""
    writes: list[tuple[str, int]] = []
    for name, connections in (
        ("caller", caller.rpc._links.values()),
        ("server", server.rpc._inbound),
    ):
        for connection in connections:
            assert connection.stream is not None
            counted = _CountedStream(connection.stream, name, writes)
            monkeypatch.setattr(connection, "stream", counted)
    return writes


async def test_one_write_per_tick_at_both_ends(
    endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A hundred calls of one tick leave in one write, and so do their answers (performance.md §2)."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _echo)
    # The first of them cannot know that it has company; the next time it does.
    await asyncio.gather(*(caller.rpc.call(server.address, GET, timeout=5) for _ in range(100)))
    writes = _watch_writes(caller, server, monkeypatch)

    await asyncio.gather(*(caller.rpc.call(server.address, GET, timeout=5) for _ in range(100)))

    assert [name for name, _ in writes] == ["caller", "server"]


async def test_a_lone_call_is_written_at_once(
    endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not wait for the end of the tick; one beside it does."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _echo)
    await caller.rpc.call(server.address, GET, timeout=5)
    writes = _watch_writes(caller, server, monkeypatch)

    lone = caller.rpc.call(server.address, GET, timeout=5)
    assert [name for name, _ in writes] == ["caller"]
    beside = caller.rpc.call(server.address, GET, timeout=5)
    assert [name for name, _ in writes] == ["caller"]

    assert [await lone, await beside] == [ReadValues([b"key"])] * 2


async def test_a_lone_awaited_reply_is_written_at_once(
    endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reply leaves in the callback of its future, not in a later iteration."""
    caller, server = await _pair(endpoints)
    ready: asyncio.Future[Done] = asyncio.get_running_loop().create_future()
    server.rpc.register(Read, _echo)
    server.rpc.register(Drain, lambda request, peer: ready)
    await caller.rpc.call(server.address, GET, timeout=5)
    call = caller.rpc.call(server.address, Drain(), timeout=5)
    await eventually(lambda: server.count("requests") == 2)
    writes = _watch_writes(caller, server, monkeypatch)

    asyncio.get_running_loop().call_soon(ready.set_result, Done())
    await ready

    assert [name for name, _ in writes] == ["server"]
    assert await call == Done()


class _CountedStream:
    """A stream that notes its writes."""

    def __init__(self, stream: asyncio.Transport, name: str, writes: list[tuple[str, int]]) -> None:
        self._stream = stream
        self._name = name
        self._writes = writes

    def write(self, data: bytes) -> None:
        self._writes.append((self._name, len(data)))
        self._stream.write(data)

    def __getattr__(self, name: str) -> Any:  # Any: whatever the stream has
        return getattr(self._stream, name)


# -- errors ------------------------------------------------------------------------------------------


async def test_handlers_exception_arrives(endpoints: Endpoints) -> None:
    """The caller gets the exception whether the handler raises at once or later."""
    caller, server = await _pair(endpoints)

    def refuse(request: Read, peer: Peer) -> ReadValues:
        raise NotOwnerError("partition 1 is m9's")

    async def refuse_later(request: Drain, peer: Peer) -> Done:
        raise NotOwnerError("later")

    server.rpc.register(Read, refuse)
    server.rpc.register(Drain, refuse_later)

    with pytest.raises(NotOwnerError, match="m9"):
        await caller.rpc.call(server.address, GET, timeout=5)
    with pytest.raises(NotOwnerError, match="later"):
        await caller.rpc.call(server.address, Drain(), timeout=5)


async def test_unexpected_exception_is_logged_there_and_indeterminate_here(
    endpoints: Endpoints, caplog: pytest.LogCaptureFixture
) -> None:
    """A bug in a handler says nothing about what was applied; its text stays at home."""
    caller, server = await _pair(endpoints)

    def fail(request: Read, peer: Peer) -> ReadValues:
        raise KeyError("secret value")

    server.rpc.register(Read, fail)

    with pytest.raises(IndeterminateError, match="KeyError") as caught:
        await caller.rpc.call(server.address, GET, timeout=5)

    assert "secret value" not in str(caught.value)
    assert "rpc.handler_failed request=Read" in caplog.text


async def test_cancelled_handler_is_indeterminate(endpoints: Endpoints) -> None:
    """A future that was cancelled may have been half way."""
    caller, server = await _pair(endpoints)
    waiting: asyncio.Future[Done] = asyncio.get_running_loop().create_future()
    server.rpc.register(Drain, lambda request, peer: waiting)
    call = caller.rpc.call(server.address, Drain(), timeout=5)
    await eventually(lambda: server.count("requests") == 1)

    waiting.cancel()

    with pytest.raises(IndeterminateError):
        await call


async def test_unregistered_request_is_a_bad_request(endpoints: Endpoints) -> None:
    """Only registered types are served; the connection goes on."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _echo)

    with pytest.raises(RemoteProtocolError, match="Drain is not served"):
        await caller.rpc.call(server.address, Drain(), timeout=5)

    assert await caller.rpc.call(server.address, GET, timeout=5) == ReadValues([b"key"])
    assert caller.count("links_opened") == 1


async def test_reply_over_the_frame_limit_is_a_failure(endpoints: Endpoints) -> None:
    """The caller learns it; nothing too long is ever sent."""
    small = {"value_bytes_max": 1000, "key_bytes_max": 1000, "frame_bytes_max": 100_000}
    caller, server = await _pair(endpoints, **small)
    server.rpc.register(Read, lambda request, peer: ReadValues([b"x" * 200_000]))

    with pytest.raises(IndeterminateError, match="frame_bytes_max"):
        await caller.rpc.call(server.address, GET, timeout=5)


async def test_request_over_the_frame_limit_is_the_callers_mistake(endpoints: Endpoints) -> None:
    """It is not sent."""
    small = {"value_bytes_max": 1000, "key_bytes_max": 1000, "frame_bytes_max": 100_000}
    caller, server = await _pair(endpoints, **small)

    with pytest.raises(CodecError, match="frame_bytes_max"):
        await caller.rpc.call(server.address, put(b"x" * 100_000), timeout=5)

    assert server.count("inbound_connections") == 0


# -- time --------------------------------------------------------------------------------------------


async def test_unanswered_call_times_out(endpoints: Endpoints) -> None:
    """It was sent, so its outcome is unknown; the late answer is ignored and counted."""
    caller, server = await _pair(endpoints)
    answers: list[asyncio.Future[ReadValues]] = []

    def wait(request: Read, peer: Peer) -> asyncio.Future[ReadValues]:
        answers.append(asyncio.get_running_loop().create_future())
        return answers[-1]

    server.rpc.register(Read, wait)
    call = caller.rpc.call(server.address, GET, timeout=60)
    await eventually(lambda: bool(answers))
    caller.clock.pushed += 59
    await eventually(lambda: caller.rpc._sweep_timer is not None)
    assert not call.done()

    caller.clock.pushed += 2
    with pytest.raises(OperationTimeoutError, match=server.address):
        await call
    answers[0].set_result(ReadValues([None]))

    await eventually(lambda: caller.count("late_replies") == 1)
    assert caller.count("timeouts") == 1


async def test_short_timeout_does_not_wait_for_the_next_sweep(endpoints: Endpoints) -> None:
    """A deadline before the next sweep brings that forward."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _never)
    long = caller.rpc.call(server.address, GET, timeout=60)
    sweep_at = caller.rpc._sweep_at

    short = caller.rpc.call(server.address, GET, timeout=0.005)

    assert caller.rpc._sweep_at < sweep_at
    with pytest.raises(CacheError):
        await short
    assert not long.done()
    long.cancel()


async def test_calls_to_a_dead_member_fail_at_once(endpoints: Endpoints) -> None:
    """Those that wait for it and later ones; a search for members that are back still reaches it."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _never)
    server.rpc.register(Drain, lambda request, peer: Done())
    waiting = caller.rpc.call(server.address, GET, timeout=5)
    await eventually(lambda: server.count("requests") == 1)

    caller.rpc.set_dead([server.address])

    with pytest.raises(IndeterminateError, match="dead"):
        await waiting
    searching = caller.rpc.call(server.address, Drain(), timeout=5, anybody=True)
    with pytest.raises(UnavailableError, match="dead"):
        await caller.rpc.call(server.address, Drain(), timeout=5)
    assert Done() == await searching
    caller.rpc.set_dead([])
    assert Done() == await caller.rpc.call(server.address, Drain(), timeout=5)


async def test_no_timer_runs_while_no_call_waits(endpoints: Endpoints) -> None:
    """The sweep ends with the last call."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _echo)

    await caller.rpc.call(server.address, GET, timeout=5)

    await eventually(lambda: caller.rpc._sweep_timer is None)


async def test_cancelled_call_is_forgotten(endpoints: Endpoints) -> None:
    """A caller that gives up frees its place at the next sweep."""
    caller, server = await _pair(endpoints, in_flight_max=1)
    server.rpc.register(Read, _never)
    call = caller.rpc.call(server.address, GET, timeout=60)

    call.cancel()

    await eventually(lambda: not any(link._pending for link in caller.rpc._links.values()))


async def test_late_sweep_reads_the_sockets_first(endpoints: Endpoints) -> None:
    """A process that was held up does not time out answers that it has already received."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _echo)
    await caller.rpc.call(server.address, GET, timeout=5)
    call = caller.rpc.call(server.address, GET, timeout=1)

    (link,) = caller.rpc._links.values()

    caller.clock.pushed += 2
    caller.rpc._sweep()
    assert not call.done()
    link.data_received(encode_frame(frames.REPLY, 2, encode_message(ReadValues([b"early"]))))
    caller.rpc._sweep()

    assert await call == ReadValues([b"early"])


async def test_sweep_that_is_always_late_still_judges(endpoints: Endpoints) -> None:
    """Only the first late sweep waits, so that calls still time out in an overloaded process."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _never)
    call = caller.rpc.call(server.address, GET, timeout=1)
    await eventually(lambda: server.count("requests") == 1)

    for _ in range(2):
        caller.clock.pushed += 2
        caller.rpc._sweep()

    assert isinstance(call.exception(), OperationTimeoutError)


# -- limits ------------------------------------------------------------------------------------------


async def test_calls_in_flight_are_bounded(endpoints: Endpoints) -> None:
    """One more than in_flight_max is rejected, while connecting and afterwards."""
    caller, server = await _pair(endpoints, in_flight_max=3)
    server.rpc.register(Read, _never)
    calls = [caller.rpc.call(server.address, GET, timeout=60) for _ in range(3)]

    with pytest.raises(OverloadedError, match="in_flight_max"):
        await caller.rpc.call(server.address, GET, timeout=60)
    await eventually(lambda: server.count("requests") == 3)
    with pytest.raises(OverloadedError, match="in_flight_max"):
        await caller.rpc.call(server.address, GET, timeout=60)

    for call in calls:
        call.cancel()


async def test_waiting_calls_do_not_keep_a_table_out(endpoints: Endpoints) -> None:
    """Internal requests have a reserve of the same size, on both ends."""
    caller, server = await _pair(endpoints, in_flight_max=1)
    server.rpc.register(Read, _never)
    server.rpc.register(FetchRoutes, lambda request, peer: Done())
    waiting = caller.rpc.call(server.address, GET, timeout=60)

    fetching = caller.rpc.call(server.address, FetchRoutes(0), timeout=60)
    with pytest.raises(OverloadedError, match="in_flight_max"):
        await caller.rpc.call(server.address, FetchRoutes(0), timeout=60)

    assert Done() == await fetching
    waiting.cancel()


async def test_server_bounds_requests_that_wait(endpoints: Endpoints) -> None:
    """A caller with a higher limit gets `OverloadedError`, and the waiting requests continue."""
    caller = await endpoints.member({"in_flight_max": 100})
    server = await endpoints.member({"in_flight_max": 2})
    server.rpc.register(Read, _never)
    waiting = [caller.rpc.call(server.address, GET, timeout=60) for _ in range(2)]

    with pytest.raises(OverloadedError):
        await caller.rpc.call(server.address, GET, timeout=5)

    assert not any(call.done() for call in waiting)
    for call in waiting:
        call.cancel()


async def test_bytes_waiting_to_be_written_are_bounded(endpoints: Endpoints) -> None:
    """A peer that reads nothing costs send_buffer_bytes_max, no more."""
    caller = await endpoints.member({"send_buffer_bytes_max": 4_000_000})
    server = await endpoints.member()
    server.rpc.register(Read, _echo)
    server.rpc.register(RunOperations, lambda request, peer: Done())
    await caller.rpc.call(server.address, GET, timeout=5)
    for connection in server.rpc._inbound:
        assert connection.stream is not None
        connection.stream.pause_reading()
    request = put(b"x" * 500_000)
    calls: list[asyncio.Future[Any]] = []

    async def fill() -> None:
        for _ in range(100):
            calls.append(caller.rpc.call(server.address, request, timeout=60))
            await eventually(lambda: all(not c.batch_bytes for c in caller.rpc._links.values()))

    await fill()

    (link,) = caller.rpc._links.values()
    assert link.buffered_bytes() <= 4_000_000
    rejected = [call for call in calls if call.done()]
    assert rejected
    assert all(isinstance(call.exception(), OverloadedError) for call in rejected)

    for connection in server.rpc._inbound:
        assert connection.stream is not None
        connection.stream.resume_reading()
    sent = [call for call in calls if call not in rejected]
    assert await asyncio.gather(*sent) == [Done()] * len(sent)


async def test_caller_that_reads_nothing_is_not_read(endpoints: Endpoints) -> None:
    """Replies above send_buffer_bytes_max stop the reading of that peer's requests, and only that."""
    server = await endpoints.member({"send_buffer_bytes_max": 200_000})
    other = await endpoints.member()
    server.rpc.register(Read, lambda request, peer: ReadValues([b"x" * 50_000]))
    slow = await endpoints.member()
    await slow.rpc.call(server.address, GET, timeout=5)
    (link,) = slow.rpc._links.values()
    assert link.stream is not None
    link.stream.pause_reading()

    calls = [slow.rpc.call(server.address, GET, timeout=60) for _ in range(1000)]
    await eventually(lambda: any(c.congested for c in server.rpc._inbound))

    for connection in server.rpc._inbound:
        assert connection.buffered_bytes() <= 400_000
    assert server.count("requests") < 900
    assert await other.rpc.call(server.address, GET, timeout=5) == ReadValues([b"x" * 50_000])

    link.stream.resume_reading()
    assert await asyncio.gather(*calls) == [ReadValues([b"x" * 50_000])] * 1000


async def _stopped_client(endpoints: Endpoints, server: Endpoint) -> Endpoint:
    """Return a client that has asked for 100 values, and reads none."""
    client = endpoints.client()
    # No large reply yet, which would grow the kernel's buffer.
    link = client.rpc._connect(server.address)
    await eventually(lambda: link.is_open)
    assert link.stream is not None
    link.stream.pause_reading()
    for _ in range(100):
        call = client.rpc.call(server.address, GET, timeout=60)
        call.add_done_callback(asyncio.Future.exception)
    client.rpc._stop_sweep()  # A stopped process does not give up its link either.
    return client


async def test_a_client_that_reads_nothing_is_disconnected_in_time(endpoints: Endpoints) -> None:
    """Until then its requests wait instead of their replies."""
    server = await endpoints.member({"client_read_timeout": 0.2})
    server.rpc.register(Read, lambda request, peer: ReadValues([bytes(200_000)]))

    await _stopped_client(endpoints, server)
    await eventually(lambda: server.count("clients_dropped") == 1)

    assert 0 == server.count("inbound_connections")
    assert server.count("requests") < 100


async def test_clients_are_bounded_and_members_have_places_of_their_own(
    endpoints: Endpoints,
) -> None:
    """One client more than connections_max may try again later; a member is served."""
    server = await endpoints.member({"connections_max": 2})
    server.rpc.register(Read, _echo)
    clients = [endpoints.client() for _ in range(3)]
    for client in clients[:2]:
        await client.rpc.call(server.address, GET, timeout=5)

    with pytest.raises(OverloadedError, match=r"2 clients are connected \(limits.connections_max"):
        await clients[2].rpc.call(server.address, GET, timeout=5)
    for _ in range(3):
        member = await endpoints.member()
        assert ReadValues([b"key"]) == await member.rpc.call(server.address, GET, timeout=5)

    assert 1 == server.count("connections_rejected")
    await clients[0].rpc.close()
    await eventually(lambda: server.count("inbound_connections") == 4)
    assert ReadValues([b"key"]) == await clients[2].rpc.call(server.address, GET, timeout=5)


async def test_clients_leave_file_descriptors_for_members(
    endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The default of `connections_max` equals the usual `ulimit -n`."""
    server = await endpoints.member()
    server.rpc.register(Read, _echo)
    monkeypatch.setattr("os.sysconf", lambda name: 8)
    for _ in range(2):
        await endpoints.client().rpc.call(server.address, GET, timeout=5)

    with pytest.raises(OverloadedError, match="ulimit -n"):
        await endpoints.client().rpc.call(server.address, GET, timeout=5)


async def test_members_are_bounded_too(endpoints: Endpoints) -> None:
    """Without a secret anybody can call itself a member."""
    server = await endpoints.member({"members_max": 1})
    server.rpc.register(Read, _echo)
    first, second = await endpoints.member(), await endpoints.member()
    await first.rpc.call(server.address, GET, timeout=5)

    with pytest.raises(OverloadedError, match=r"limits\.members_max"):
        await second.rpc.call(server.address, GET, timeout=5, anybody=True)


async def test_a_member_takes_a_full_peer_for_unreachable(endpoints: Endpoints) -> None:
    """A stranger at a dead leader's address can claim to be full, and callers keep a busy leader."""
    server = await endpoints.member({"members_max": 1})
    server.rpc.register(Read, _echo)
    first, second = await endpoints.member(), await endpoints.member()
    await first.rpc.call(server.address, GET, timeout=5)

    with pytest.raises(UnavailableError, match=r"limits\.members_max"):
        await second.rpc.call(server.address, GET, timeout=5)


async def test_a_crowd_of_silent_streams_keeps_nobody_out(endpoints: Endpoints) -> None:
    """The server closes the oldest idle stream to admit a new one."""
    server = await endpoints.member({"connections_max": 2})
    server.rpc.register(Read, _echo)
    silent = []
    for _ in range(2):
        silent.append(await endpoints.connect_raw(server.address))
        await eventually(lambda: server.count("inbound_connections") == len(silent))

    client = endpoints.client()
    assert ReadValues([b"key"]) == await client.rpc.call(server.address, GET, timeout=5)

    await eventually(lambda: silent[0].lost)
    assert not silent[1].lost
    assert 1 == server.count("connections_rejected")


# -- the end -----------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_close_fails_calls_and_refuses_new_ones(endpoints: Endpoints) -> None:
    """A closed endpoint says so."""
    caller, server = await _pair(endpoints)
    server.rpc.register(Read, _never)
    sent = caller.rpc.call(server.address, GET, timeout=60)
    await eventually(lambda: server.count("requests") == 1)
    unsent = caller.rpc.call(Address("127.0.0.1:1"), GET, timeout=60)

    await caller.rpc.close()
    await caller.rpc.close()

    with pytest.raises(IndeterminateError):
        await sent
    for call in (unsent, caller.rpc.call(server.address, GET, timeout=5)):
        with pytest.raises(ClosedError):
            await call
    await eventually(lambda: server.count("inbound_connections") == 0)


async def test_close_writes_out_what_was_answered(endpoints: Endpoints) -> None:
    """An answer given in the tick of the close still arrives."""
    caller, server = await _pair(endpoints)
    closing: list[asyncio.Future[None]] = []

    async def stop() -> None:
        await server.rpc.close()

    def answer_and_close(request: Drain, peer: Peer) -> Done:
        closing.append(server.scope.spawn(stop(), name="stop"))
        return Done()

    server.rpc.register(Drain, answer_and_close)

    assert await caller.rpc.call(server.address, Drain(), timeout=5) == Done()
    await closing[0]


async def test_closed_endpoint_accepts_nothing(endpoints: Endpoints) -> None:
    """A stream accepted after the close is aborted."""
    caller, server = await _pair(endpoints)
    await server.rpc.close()

    with pytest.raises(UnavailableError):
        await caller.rpc.call(server.address, GET, timeout=5)


async def test_closed_scope_is_a_closed_endpoint(endpoints: Endpoints) -> None:
    """Tasks cannot be made any more, neither for calling nor for serving."""
    caller, server = await _pair(endpoints)

    async def wait(request: Read, peer: Peer) -> ReadValues:
        return ReadValues([None])

    server.rpc.register(Read, wait)
    await server.scope.close()
    with pytest.raises(ClosedError):
        await caller.rpc.call(server.address, GET, timeout=5)
    await caller.scope.close()
    with pytest.raises(ClosedError):
        await caller.rpc.call(LOOPBACK, GET, timeout=5)


async def test_a_handler_that_a_close_overtakes_is_closed(endpoints: Endpoints) -> None:
    """Otherwise Python warns at shutdown that a coroutine was never awaited."""
    caller, server = await _pair(endpoints)
    handling = asyncio.Queue[ReadValues]().get()

    def close_first(request: Read, peer: Peer) -> Any:  # Any: the coroutine
        caller.scope.spawn(server.scope.close(), name="close")
        return handling

    server.rpc.register(Read, close_first)
    call = caller.rpc.call(server.address, GET, timeout=60)

    await eventually(lambda: inspect.getcoroutinestate(handling) == inspect.CORO_CLOSED)
    call.cancel()


def test_heartbeat_kinds_are_distinct() -> None:
    """The numbers of frame kinds never change."""
    kinds = [
        frames.GREETING,
        frames.REQUEST,
        frames.REPLY,
        frames.PING,
        frames.PONG,
        frames.ONE_WAY,
    ]

    assert kinds == [1, 2, 3, 4, 5, 6]


async def test_close_flushes_a_reply_that_exceeds_the_buffer_of_the_socket(
    endpoints: Endpoints,
) -> None:
    """The stream closes itself after the last byte, and the endpoint then aborts it."""
    caller, server = await _pair(endpoints)
    closing: list[asyncio.Future[None]] = []

    def answer_and_close(request: Drain, peer: Peer) -> ReadValues:
        for connection in server.rpc._inbound:
            assert connection.stream is not None
            sock = connection.stream.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        closing.append(asyncio.ensure_future(server.rpc.close()))
        return ReadValues([bytes(1 << 20)])

    server.rpc.register(Drain, answer_and_close)

    await asyncio.gather(
        caller.rpc.call(server.address, Drain(), timeout=5), return_exceptions=True
    )
    await closing[0]
