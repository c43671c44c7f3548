"""A RESP connection without a socket: reply order, one write per read, and slow clients."""

from __future__ import annotations

import asyncio
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from cache.cluster.config import ClusterConfig, LimitsConfig
from cache.cluster.net.backlog import Backlog
from cache.cluster.net.turns import ROUND_STEPS
from cache.features.topics.plain import TopicCounts
from cache.ports.redis.client import Shared
from cache.ports.redis.commands.shortcuts import mget
from cache.ports.redis.connection import RespConnection
from cache.ports.redis.groups import Groups
from cache.runtime.clock import FrozenClock
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.values.entries import UNKNOWN

OUTPUT_MAX = 1000


class OneValueMap:
    """Answers every read when the test says so."""

    def __init__(self) -> None:
        self.answers: list[asyncio.Future[bytes]] = []

    def _read_here(self, key: object, missing: object) -> object:
        return b"here" if key == "here" else UNKNOWN

    async def get(self, key: object, default: object) -> bytes:
        self.answers.append(asyncio.get_running_loop().create_future())
        return await self.answers[-1]


class Hub:
    """Topics of a cluster of one member."""

    def __init__(self) -> None:
        self.subscriptions = []

    async def add(self, subscription) -> None:
        self.subscriptions.append(subscription)

    def remove(self, subscription) -> None:
        self.subscriptions.remove(subscription)

    async def publish(self, topic: str, value: bytes) -> int:
        found = [one for one in self.subscriptions if one.name == (False, topic)]
        for one in found:
            one.deliver(topic, value)
        return len(found)

    def steps(self, subscriber_count: int, size_bytes: int) -> int:
        return subscriber_count

    async def counts(self) -> TopicCounts:
        names = Counter(text for is_pattern, text in (s.name for s in self.subscriptions))
        return TopicCounts(names, {})


class Wire(asyncio.Transport):
    """Keeps what is written; nobody reads it."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.is_aborted = self.is_paused = False

    def write(self, data: Any) -> None:  # Any: as in asyncio
        self.writes.append(bytes(data))

    def get_write_buffer_size(self) -> int:
        return sum(map(len, self.writes))

    def get_extra_info(self, name: str, default: Any = None) -> Any:  # Any: as in asyncio
        return ("203.0.113.9", 9) if name == "peername" else default

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return self.is_aborted

    def close(self) -> None:
        self.is_aborted = True

    def abort(self) -> None:
        self.is_aborted = True

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False


class Setting:
    """A connection, its wire and its map."""

    def __init__(self) -> None:
        self.map = OneValueMap()
        self.metrics = Metrics()
        self.scope = Scope("test")
        shared = Shared(
            config=ClusterConfig.local(limits=LimitsConfig(resp_output_bytes_max=OUTPUT_MAX)),
            clock=FrozenClock(),
            metrics=self.metrics,
            keyspace=SimpleNamespace(database=lambda name: self.map),
            stats=lambda: None,  # type: ignore[arg-type, return-value]
            topics=Hub(),
            backlog=Backlog(LimitsConfig()),
        )
        self.shared = shared
        self.connection = RespConnection(shared, self.scope, Groups(self.scope), 1, {})
        self.wire = Wire()
        self.connection.connection_made(self.wire)


async def turns(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_the_replies_of_one_read_leave_in_one_write() -> None:
    """Commands that need nobody else have no task."""
    setting = Setting()

    setting.connection.data_received(b"PING\r\nGET here\r\nECHO x\r\n")

    assert setting.wire.writes == [b"+PONG\r\n$4\r\nhere\r\n$1\r\nx\r\n"]
    assert setting.scope.task_count == 0


async def test_a_command_waits_for_the_one_before_it() -> None:
    """Pipelined commands are carried out in their order, one after the other."""
    setting = Setting()
    setting.connection.data_received(b"GET a\r\nGET b\r\nPING\r\n")
    await turns()
    assert len(setting.map.answers) == 1

    setting.map.answers[0].set_result(b"1")
    await turns()
    assert len(setting.map.answers) == 2
    setting.connection.data_received(b"ECHO late\r\n")
    setting.map.answers[1].set_result(b"2")
    await turns()

    assert b"".join(setting.wire.writes) == b"$1\r\n1\r\n$1\r\n2\r\n+PONG\r\n$4\r\nlate\r\n"
    assert setting.scope.task_count == 0


async def test_while_a_command_waits_little_is_read_ahead() -> None:
    """The rest stays in the client's own socket."""
    setting = Setting()
    setting.connection.data_received(b"GET a\r\n")
    await turns()

    setting.connection.data_received(b"PING\r\n" * 20_000)
    assert setting.wire.is_paused

    setting.map.answers[0].set_result(b"1")
    await turns(30)
    assert not setting.wire.is_paused


async def test_a_subscriber_that_does_not_read_is_disconnected_and_counted() -> None:
    """Its messages cannot wait elsewhere, as commands can."""
    setting = Setting()
    setting.connection.data_received(b"SUBSCRIBE news\r\n")
    channels = setting.shared.channels
    await turns()

    for _ in range(100):
        await channels.publish(b"news", b"x" * 50)
    await turns()

    assert setting.wire.is_aborted
    assert setting.wire.get_write_buffer_size() <= OUTPUT_MAX
    assert setting.metrics.snapshot()["resp.slow_clients"] == 1
    setting.connection.connection_lost(None)
    assert await channels.publish(b"news", b"x") == 0


async def test_a_client_listens_to_a_bounded_number_of_channels() -> None:
    """And their names are short."""
    setting = Setting()
    names = b" ".join(b"c%d" % number for number in range(10_001))

    setting.connection.data_received(b"SUBSCRIBE " + names[:60_000] + b"\r\n")
    setting.connection.data_received(b"PSUBSCRIBE " + b"p" * 257 + b"\r\nRESET\r\n")
    await turns()

    said = b"".join(setting.wire.writes)
    assert b"-ERR a client listens to 10000 channels at most" in said
    assert b"-ERR names of channels must have 1 to 256 characters" in said
    assert said.endswith(b"+RESET\r\n")
    assert (await setting.shared.channels.counts()).topics == {}


async def test_a_lost_connection_takes_its_command_with_it() -> None:
    """Nothing goes on for nobody."""
    setting = Setting()
    setting.connection.data_received(b"GET a\r\n")
    await turns()

    setting.connection.connection_lost(None)
    await turns()

    assert setting.map.answers[0].cancelled()
    assert setting.scope.task_count == 0


async def test_a_stranger_that_reads_nothing_is_disconnected_at_once() -> None:
    """Its unread errors would take the room of clients that know the password."""
    setting = Setting()
    setting.connection.client.authenticated = False

    setting.connection.pause_writing()

    assert setting.wire.is_aborted


async def test_the_names_of_a_client_are_short() -> None:
    """Each could otherwise be as large as a value, outside every budget."""
    setting = Setting()

    for command in (b"CLIENT SETNAME", b"CLIENT SETINFO LIB-NAME", b"HELLO 2 SETNAME"):
        setting.connection.data_received(b"%b %b\r\n" % (command, b"x" * 1025))
        assert setting.wire.writes.pop().endswith(b"cannot have over 1024 bytes.\r\n")


async def test_pipelines_share_one_round_and_finish_after_the_end_of_their_stream() -> None:
    setting, wires = Setting(), [Wire() for _ in range(10)]

    for number, wire in enumerate(wires, 2):
        connection = RespConnection(
            setting.shared, setting.scope, Groups(setting.scope), number, {}
        )
        connection.connection_made(wire)
        connection.data_received(b"PING\r\n" * ROUND_STEPS)
        assert connection.eof_received()
    await turns(1)

    assert setting.shared.counts.commands.value <= 2 * ROUND_STEPS
    assert all(wire.writes for wire in wires)
    await turns(30)
    assert {b"+PONG\r\n" * ROUND_STEPS} == {b"".join(wire.writes) for wire in wires}
    assert all(wire.is_aborted for wire in wires)


@pytest.mark.parametrize("nothing", [b"    \n", b"*0\r\n"])
async def test_bytes_without_a_command_take_turns(nothing: bytes) -> None:
    setting = Setting()

    setting.connection.data_received(nothing * 40_000 + b"PING\r\n")

    assert ([], True) == (setting.wire.writes, setting.wire.is_paused)
    await turns(30)
    assert ([b"+PONG\r\n"], False) == (setting.wire.writes, setting.wire.is_paused)


async def test_a_stranger_may_send_few_bytes() -> None:
    setting = Setting()
    setting.connection.client.authenticated = False

    setting.connection.data_received(b"\n" * 40_000)
    await turns(30)

    assert [b"-ERR Protocol error: too many bytes before AUTH\r\n"] == setting.wire.writes
    assert setting.wire.is_aborted


async def test_mget_converts_the_value_of_a_repeated_key_once() -> None:
    client = Mock(map=Mock(_read_here=Mock(return_value="text")))
    client.shared.keyspace.has_store = AsyncMock(return_value=False)

    reply = await mget(client, [b"MGET", b"k", b"k"])

    assert isinstance(reply, list)
    assert [b"text", b"text"] == reply
    assert reply[0] is reply[1]


async def test_a_publisher_pays_for_its_subscribers_who_share_one_encoding() -> None:
    setting = Setting()
    pushed: list[bytes] = []
    for _ in range(64):
        subscriber = Mock(channels={}, protocol=2, push=pushed.append)
        await setting.shared.channels.subscribe(subscriber, b"news")

    setting.connection.data_received(b"PUBLISH news hi\r\n" * 100)
    await turns(1)

    assert len(pushed) <= ROUND_STEPS
    assert pushed[0] is pushed[63]
    await turns(30)
    assert 6400 == len(pushed)
