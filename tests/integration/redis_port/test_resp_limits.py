"""Limits of the RESP port against unauthenticated peers and slow readers, with effects and counters."""

from __future__ import annotations

import asyncio
import socket

import pytest

from cache.cluster.config import LimitsConfig
from cache.cluster.ids import parse_address
from cache.cluster.node import Node
from cache.testing import TestCluster, cluster_test
from tests.support.resp_client import RawClient, encode
from tests.support.waiting import eventually

MIB = 1024 * 1024


def reading(node: Node, name: str) -> float:
    """Return a counter of the node."""
    return node.stats().readings[name]


async def open_clients(node: Node, count: int) -> list[RawClient]:
    """Open connections that say nothing."""
    assert node.resp_address is not None
    return [await RawClient(node.resp_address).__aenter__() for _ in range(count)]


def close(clients: list[RawClient]) -> None:
    for client in clients:
        client.writer.transport.abort()


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_a_thousand_idle_connections_do_not_hinder_the_next(cluster: TestCluster) -> None:
    """Idle connections need no task. A client over the limit gets an error until others disconnect."""
    node = cluster.member(0).node
    limit = node.config.limits.resp_clients_max
    tasks = len(asyncio.all_tasks())
    idle = await open_clients(node, limit - 1)
    (last,) = await open_clients(node, 1)
    assert await last.ask(b"PING") == b"+PONG\r\n"
    assert len(asyncio.all_tasks()) < tasks + 10  # The member starts a few for its rounds.

    (refused,) = await open_clients(node, 1)
    assert await refused.end() == b"-ERR max number of clients reached\r\n"
    assert reading(node, "resp.rejected_clients") == 1

    close([*idle, refused])

    async def has_room() -> bool:
        info = await last.ask(b"INFO", b"clients")
        return b"connected_clients:1\r\n" in info

    await eventually(has_room, within=10, what="the end of the idle connections")
    close([last])


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_a_web_page_cannot_execute_commands(cluster: TestCluster) -> None:
    """A browser sends what a page tells it to, with commands in the body of its request."""
    node = cluster.member(0).node
    assert node.resp_address is not None
    for request in (b"POST / HTTP/1.1", b"SET owned HTTP/1.1\r\nHost: 127.0.0.1", b"host: a"):
        async with RawClient(node.resp_address) as browser:
            await browser.send(request + b"\r\nContent-Length: 14\r\n\r\nSET owned yes\r\n")
            await browser.end()
    assert reading(node, "resp.protocol_errors") == 3
    for binary in (b"\x16\x03\x01", b"\x00\x03"):  # How TLS and STUN begin.
        async with RawClient(node.resp_address) as browser:
            await browser.send(binary + b"\r\nSET owned yes\r\n")
            await browser.end()

    async with RawClient(node.resp_address) as client:
        assert await client.ask(b"EXISTS", b"owned") == b":0\r\n"


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_commands_of_a_refused_transaction_are_not_executed(cluster: TestCluster) -> None:
    """Clients send MULTI, the commands and EXEC in one write; what comes after that is executed again."""
    node = cluster.member(0).node
    assert node.resp_address is not None
    async with RawClient(node.resp_address) as client:
        for end, answer in ((b"EXEC", b"-EXECABORT"), (b"DISCARD", b"+OK"), (b"RESET", b"+RESET")):
            await client.ask(b"MULTI")
            await client.ask(b"INCR", b"orders")
            assert (await client.ask(end, b"malformed")).startswith(b"-ERR wrong number")
            await client.ask(b"INCR", b"orders")
            assert (await client.ask(end)).startswith(answer)
        assert await client.ask(b"INCR", b"orders") == b":1\r\n"


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_bad_input_ends_its_own_connection_only(cluster: TestCluster) -> None:
    """Garbage, huge lengths, nested arrays, an array of too many words: an error, then the end."""
    node = cluster.member(0).node
    witness, *clients = await open_clients(node, 7)
    bad = [
        b"\x00\xff\x16\x03\x01garbage\r\n*\r\n",
        b"*1\r\n$1000000000\r\n",
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$67108865\r\n",
        b"*1\r\n" * 1000,
        b"*1048577\r\n",
        b"*2\r\n$4\r\nECHO\r\n$4\r\nfour!\r\n",
    ]

    for client, data in zip(clients, bad, strict=True):
        await client.send(data)
        assert b"-ERR Protocol error" in await client.end()

    assert reading(node, "resp.protocol_errors") == len(bad)
    assert await witness.ask(b"PING") == b"+PONG\r\n"
    close([witness, *clients])


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0", resp_password="correct horse")
async def test_strangers_may_send_little_before_the_password(cluster: TestCluster) -> None:
    """Ten words of 16 KiB: nobody who is not let in fills memory."""
    clients = await open_clients(cluster.member(0).node, 3)
    await clients[0].send(b"*11\r\n")
    await clients[1].send(b"*1\r\n$16385\r\n")

    assert b"unauthenticated multibulk length" in await clients[0].end()
    assert b"unauthenticated bulk length" in await clients[1].end()
    assert await clients[2].ask(b"AUTH", b"correct horse") == b"+OK\r\n"
    assert await clients[2].ask(b"ECHO", bytes(20_000)) == b"$20000\r\n" + bytes(20_000) + b"\r\n"
    close(clients)


@cluster_test("sockets", size=2, resp_bind="127.0.0.1:0", operation_timeout=60)
async def test_half_a_command_is_waited_for_and_large_ones_arrive(cluster: TestCluster) -> None:
    """A value as large as may be, in pieces; and commands cut anywhere."""
    (client,) = await open_clients(cluster.member(0).node, 1)
    value = bytes(range(256)) * (40 * MIB // 256)
    await client.send(encode(b"SET", b"large", value))
    assert await client.reply() == b"+OK\r\n"
    assert await client.ask(b"GET", b"large") == b"$%d\r\n%b\r\n" % (len(value), value)

    data = encode(b"SET", b"k", b"v") + b"GET k\r\n"
    for at in range(len(data)):
        await client.send(data[:at])
        await asyncio.sleep(0)
        await client.send(data[at:])
        assert [await client.reply(), await client.reply()] == [b"+OK\r\n", b"$1\r\nv\r\n"]
    close([client])


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_commands_wait_while_their_client_does_not_read(cluster: TestCluster) -> None:
    """It can send its whole pipeline first, as redis-py does; then all are answered, in order."""
    node = cluster.member(0).node
    assert node.resp_address is not None
    host, port = parse_address(node.resp_address)
    reader, writer = await asyncio.open_connection(host, port, limit=1024)
    writer.write(encode(b"SET", b"k", bytes(MIB)))
    assert await reader.readexactly(5) == b"+OK\r\n"
    commands = 1000
    writer.write((encode(b"GET", b"k") + encode(b"ECHO", b"x" * 50_000)) * commands)
    await writer.drain()

    executed = -1.0

    async def stands_still() -> bool:
        nonlocal executed
        before, executed = executed, reading(node, "resp.commands")
        return before == executed

    await eventually(stands_still, within=20, what="a stop of the commands", interval=0.5)
    assert executed < 100
    for _ in range(commands):
        assert await reader.readexactly(10 + MIB + 2) == b"$1048576\r\n" + bytes(MIB) + b"\r\n"
        assert await reader.readexactly(8 + 50_000 + 2) == b"$50000\r\n" + b"x" * 50_000 + b"\r\n"
    assert reading(node, "resp.commands") == 1 + 2 * commands
    writer.transport.abort()


@cluster_test(
    "sockets",
    size=1,
    resp_bind="127.0.0.1:0",
    limits=LimitsConfig(value_bytes_max=MIB, resp_query_bytes_max=4 * MIB),
)
async def test_a_million_words_are_more_than_one_command_may_be(cluster: TestCluster) -> None:
    """Words count for more than their bytes; the connection ends at the limit, and what came is let go."""
    node = cluster.member(0).node
    witness, client, gone = await open_clients(node, 3)
    await gone.send(b"*1000000\r\n" + b"$1\r\nx\r\n" * 1000)
    close([gone])  # In the middle of its command.
    room = 4 * MIB // (1 + 64)

    await client.send(b"*1000000\r\n" + b"$1\r\nx\r\n" * room + b"$1\r\n")

    assert await client.end() == b"-ERR Protocol error: command is over 4194304 bytes\r\n"
    assert reading(node, "resp.protocol_errors") == 1

    async def are_gone() -> bool:
        return b"connected_clients:1\r\n" in await witness.ask(b"INFO", b"clients")

    await eventually(are_gone, within=10, what="the end of both connections")
    close([witness, client])


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_a_list_over_the_limit_is_an_error_and_not_made(cluster: TestCluster) -> None:
    """`MGET` of one large value a thousand times would be a gigabyte."""
    (client,) = await open_clients(cluster.member(0).node, 1)
    assert await client.ask(b"SET", b"k", bytes(MIB)) == b"+OK\r\n"

    answer = await client.ask(b"MGET", *[b"k"] * 1000)

    assert answer.startswith(b"-ERR reply of 10485")
    assert b"limits.resp_output_bytes_max=33554432; request less" in answer
    assert await client.ask(b"PING") == b"+PONG\r\n"
    close([client])


@cluster_test("sockets", size=2, resp_bind="127.0.0.1:0")
async def test_a_closed_node_lets_go_of_its_clients_and_its_port(cluster: TestCluster) -> None:
    """Clients see the end of their streams; the port is free at once."""
    node = cluster.member(0).node
    idle, listening = await open_clients(node, 2)
    host, port = parse_address(node.resp_address)
    await listening.ask(b"SUBSCRIBE", b"news")

    await cluster.remove_member(0)

    assert [await idle.end(), await listening.end()] == [b"", b""]
    server = await asyncio.start_server(lambda reader, writer: None, host, port)
    server.close()
    close([idle, listening])


@cluster_test(
    "sockets", size=1, resp_bind="127.0.0.1:0", limits=LimitsConfig(client_read_timeout=0.2)
)
async def test_a_client_that_stops_reading_is_disconnected(cluster: TestCluster) -> None:
    """Unread replies must not stay in memory indefinitely."""
    node = cluster.member(0).node
    (client,) = await open_clients(node, 1)
    await client.ask(b"SET", b"large", bytes(8 << 20))
    await client.send(b"GET large\r\n" * 100)

    async def is_dropped() -> bool:
        return reading(node, "resp.slow_clients") == 1

    await cluster.eventually(is_dropped)
    close([client])


@cluster_test(
    "sockets", size=1, resp_bind="127.0.0.1:0", limits=LimitsConfig(client_read_timeout=0.1)
)
async def test_a_client_that_sends_half_a_command_is_disconnected(cluster: TestCluster) -> None:
    """Only received bytes count, so a client that has merely announced a large value stays."""
    node = cluster.member(0).node
    early, client = await open_clients(node, 2)
    command = encode(b"SET", b"k", bytes(2 * MIB))

    await early.send(command[:100])
    await client.send(command[:MIB])

    assert b"" == await client.end()
    await early.send(command[100:])
    assert b"+OK\r\n" == await early.reply()
    assert (1, 0) == (reading(node, "resp.slow_clients"), reading(node, "rpc.client_bytes"))
    close([early, client])


SMALL = LimitsConfig(
    value_bytes_max=8 * MIB, frame_bytes_max=9 * MIB, send_buffer_bytes_max=9 * MIB
)


@pytest.mark.slow
@cluster_test("sockets", size=2, replica_count=1, resp_bind="127.0.0.1:0", limits=SMALL)
async def test_bursts_over_the_budget_disconnect_nobody(cluster: TestCluster) -> None:
    """One member owns the key, and the other awaits each reply."""
    value = bytes(7 * MIB)
    reply = b"$%d\r\n%b\r\n" % (len(value), value)
    await cluster.member(0).node.map("resp:0").set("k", value)
    for node in (cluster.member(0).node, cluster.member(1).node):
        clients = await open_clients(node, 10)

        for words in ((b"GET", b"k"), (b"ECHO", value)):
            replies = await asyncio.gather(*(client.ask(*words) for client in clients))
            assert all(reply == one for one in replies)

        assert 0 == reading(node, "rpc.client_bytes")
        close(clients)


@cluster_test(
    "sockets",
    size=1,
    resp_bind="127.0.0.1:0",
    resp_password="correct horse",
    limits=LimitsConfig(resp_clients_max=2),
)
async def test_strangers_keep_no_client_out(cluster: TestCluster) -> None:
    """A newcomer takes the place of a connection without the password, and of no other."""
    node = cluster.member(0).node
    first, stranger = await open_clients(node, 2)
    assert b"+OK\r\n" == await first.ask(b"AUTH", b"correct horse")

    (second,) = await open_clients(node, 1)

    assert b"+OK\r\n" == await second.ask(b"AUTH", b"correct horse")
    assert (b"", b"+PONG\r\n") == (await stranger.end(), await first.ask(b"PING"))
    close([first, stranger, second])


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_command_info_limits_its_names(cluster: TestCluster) -> None:
    """A description takes hundreds of times the memory of its name."""
    address = cluster.member(0).node.resp_address
    assert address is not None

    async with RawClient(address) as client:
        answer = await client.ask(b"COMMAND", b"INFO", *[b"get"] * 1025)

    assert answer.startswith(b"-ERR COMMAND INFO accepts at most 1024 names")


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0", limits=LimitsConfig(resp_clients_max=1))
async def test_the_server_finishes_right_after_it_has_rejected_a_client(
    cluster: TestCluster,
) -> None:
    """A rejected connection stays registered for one iteration of the event loop, and has no client."""
    node = cluster.member(0).node
    server = node._part.services.ports._resp
    assert server is not None
    [first] = await open_clients(node, 1)
    await first.ask(b"PING")
    assert node.resp_address is not None

    with socket.create_connection(parse_address(node.resp_address)):
        while not reading(node, "resp.rejected_clients"):  # noqa: ASYNC110  (it must see each iteration)
            await asyncio.sleep(0)
        await server.finish()

    assert await first.end() == b""
    close([first])


TINY = LimitsConfig(value_bytes_max=MIB // 4, frame_bytes_max=MIB // 2)


@cluster_test("sockets", size=2, resp_bind="127.0.0.1:0", limits=TINY)
async def test_a_reply_over_a_frame_is_refused_before_any_change(cluster: TestCluster) -> None:
    """One member owns the key, and the other has to ask it."""
    for node in (cluster.member(0).node, cluster.member(1).node):
        (client,) = await open_clients(node, 1)
        await client.ask(b"DEL", b"q")
        for _ in range(6):
            await client.ask(b"RPUSH", b"q", bytes(100_000))

        assert b"frame_bytes_max" in await client.ask(b"LRANGE", b"q", b"0", b"-1")
        assert b"frame_bytes_max" in await client.ask(b"LPOP", b"q", b"6")

        assert b":6\r\n" == await client.ask(b"LLEN", b"q")
        assert (await client.ask(b"LPOP", b"q", b"4")).startswith(b"*4\r\n")
        assert b":2\r\n" == await client.ask(b"LLEN", b"q")
        close([client])
