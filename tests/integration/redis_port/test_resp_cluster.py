"""The RESP port of a cluster that changes: counts stay exact, scans whole, errors say what was applied."""

from __future__ import annotations

import asyncio
import json
import socket
import sys
from contextlib import suppress

import pytest

from cache.cluster.ids import Address, parse_address
from cache.errors import (
    BatchError,
    CacheError,
    ClosedError,
    CodecError,
    ConnectionLostError,
    NoQuorumError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
    WrongTypeError,
)
from cache.features.redis.replies import ErrorReply, ReplyError
from cache.ports.redis.dispatch import Doubt, failure
from cache.testing import TestCluster, cluster_test
from tests.support.resp_client import RawClient, encode
from tests.support.waiting import eventually


async def leave_once_counting(cluster: TestCluster) -> None:
    await eventually(lambda: cluster.member(1).map("resp:0").exists("n"), within=20, what="a count")
    await cluster.remove_member(0)


def address_of(cluster: TestCluster, number: int) -> Address:
    address = cluster.member(number).node.resp_address
    assert address is not None, "asked for by the test's settings"
    return address


async def increments(address: Address, count: int) -> list[bytes]:
    """Count in pipelines of ten; return the replies."""
    replies = []
    async with RawClient(address) as client:
        for _ in range(count // 10):
            await client.send(encode(b"INCR", b"n") * 10)
            replies += [await client.reply() for _ in range(10)]
    return replies


@cluster_test("sockets", size=3, resp_bind="127.0.0.1:0")
async def test_increments_through_all_members_are_each_counted_once(cluster: TestCluster) -> None:
    """Also while members join and partitions move."""
    async with asyncio.TaskGroup() as group:
        counting = [group.create_task(increments(address_of(cluster, i), 1000)) for i in range(3)]
        joined = [await cluster.add_member() for _ in range(2)]

    seen = [int(reply[1:]) for task in counting for reply in task.result()]
    assert sorted(seen) == list(range(1, 3001))
    assert await joined[0].map("resp:0").get("n") == 3000


async def check_a_pipeline(cluster: TestCluster) -> None:
    keys, address = [b"k%d" % number for number in range(40)], address_of(cluster, 0)
    async with RawClient(address) as client, RawClient(address) as waiter:
        await waiter.send(encode(b"BLPOP", b"list", b"0"))
        for key in keys:
            await client.send(
                encode(b"SET", key, b"1")
                + encode(b"SET", b"last", key)
                + encode(b"INCR", key)
                + encode(b"LPUSH", b"last", b"x")
                + encode(b"GET", key)
            )
        await client.send(encode(b"RPUSH", b"list", b"x"))
        replies = [(await client.reply())[:10] for _ in range(5 * len(keys))]

        assert [b"+OK\r\n", b"+OK\r\n", b":2\r\n", b"-WRONGTYPE", b"$1\r\n2\r\n"] * len(
            keys
        ) == replies
        assert (await waiter.reply()).endswith(b"$1\r\nx\r\n")
    assert keys[-1] == await cluster.member(0).map("resp:0").get("last")


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_a_lone_member_runs_a_pipeline_in_order(cluster: TestCluster) -> None:
    await check_a_pipeline(cluster)

    await cluster.add_member()
    await cluster.wait_for_convergence()
    await cluster.remove_member(0)

    assert b"k39" == await cluster.member(1).map("resp:0").get("last")


@cluster_test("sockets", size=2, replica_count=1, resp_bind="127.0.0.1:0")
async def test_a_pipeline_keeps_its_order_with_one_replica(cluster: TestCluster) -> None:
    await check_a_pipeline(cluster)


@cluster_test("sockets", size=3, resp_bind="127.0.0.1:0")
async def test_a_member_that_leaves_replies_to_the_commands_that_it_has_started(
    cluster: TestCluster,
) -> None:
    """redis-py repeats a command that has no reply, so such an increment would count twice."""
    replies = []

    async def count_until_closed(client: RawClient) -> None:
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                await client.send(encode(b"INCR", b"n") * 5)
                replies.extend([await client.reply() for _ in range(5)])

    address = address_of(cluster, 0)
    async with RawClient(address) as one, RawClient(address) as other:
        await asyncio.gather(
            count_until_closed(one), count_until_closed(other), leave_once_counting(cluster)
        )

    assert len(replies) == await cluster.member(1).map("resp:0").get("n")


@cluster_test("sockets", size=2, resp_bind="127.0.0.1:0")
async def test_a_member_that_leaves_replies_to_a_client_that_never_pauses(
    cluster: TestCluster,
) -> None:
    """A client that shares one connection among its callers always has further commands under way."""

    def count_until_closed(address: Address) -> int:
        reply_count, free = 0, 1000
        with (
            socket.create_connection(parse_address(address), 20) as client,
            suppress(ConnectionError),
        ):
            while free:
                with suppress(ConnectionError):  # Replies may still wait in the socket.
                    client.sendall(encode(b"INCR", b"n") * free)
                free = client.recv(65536).count(b"\n")
                reply_count += free
        return reply_count

    reply_count, _ = await asyncio.gather(
        asyncio.to_thread(count_until_closed, address_of(cluster, 0)), leave_once_counting(cluster)
    )

    assert reply_count == await cluster.member(1).map("resp:0").get("n")


@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_a_late_command_does_not_discard_the_replies_in_the_socket(
    cluster: TestCluster,
) -> None:
    """A closed socket responds to further bytes with a reset, and discards its unsent bytes."""
    node, loop, value = cluster.member(0).node, asyncio.get_running_loop(), b"x" * 200_000
    assert node._part.services.ports._resp is not None
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        client.setblocking(False)
        await loop.sock_connect(client, parse_address(address_of(cluster, 0)))
        await loop.sock_sendall(client, encode(b"ECHO", value))
        received = await loop.sock_recv(client, 1)
        [connection] = node._part.services.ports._resp._connections

        connection.stop_starting_commands()
        await loop.sock_sendall(client, encode(b"PING"))
        while data := await loop.sock_recv(client, 65536):
            received += data

    assert received == b"$200000\r\n" + value + b"\r\n"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a socket's unsent bytes")
@cluster_test("sockets", size=2, resp_bind="127.0.0.1:0")
async def test_a_leave_keeps_the_replies_in_the_socket_of_an_idle_client(
    cluster: TestCluster,
) -> None:
    """No command runs when the member leaves, and the client sends its next one before it has read all."""
    server, loop = cluster.member(0).node._part.services.ports._resp, asyncio.get_running_loop()
    value = b"x" * 200_000
    assert server is not None

    async def is_finishing() -> bool:
        return server._shared.is_closed

    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        client.setblocking(False)
        await loop.sock_connect(client, parse_address(address_of(cluster, 0)))
        await loop.sock_sendall(client, encode(b"ECHO", value))
        received = await loop.sock_recv(client, 1)

        leaving = asyncio.ensure_future(cluster.remove_member(0))
        await eventually(is_finishing, within=20.0, what="the port closes")
        await loop.sock_sendall(client, encode(b"PING"))
        while data := await loop.sock_recv(client, 65536):
            received += data
    await leaving

    assert received == b"$200000\r\n" + value + b"\r\n"


@cluster_test("sockets", size=2, resp_bind="127.0.0.1:0")
async def test_a_scan_goes_on_through_another_member_while_one_joins(cluster: TestCluster) -> None:
    """Every key that is present all the while comes exactly once; the cursor needs no memory."""
    names = [b"k%d" % number for number in range(3000)]
    found: list[bytes] = []
    async with (
        RawClient(address_of(cluster, 0)) as one,
        RawClient(address_of(cluster, 1)) as other,
    ):
        await one.ask(b"MSET", *[word for name in names for word in (name, b"v")])
        cursor, turn = b"0", 0
        while turn == 0 or cursor != b"0":
            client = (one, other)[turn % 2]
            _, _, cursor, _, *lines = (await client.ask(b"SCAN", cursor, b"COUNT", b"20")).split(
                b"\r\n"
            )
            found += lines[1::2]
            turn += 1
            await client.ask(b"SET", b"passing%d" % turn, b"v")
            if turn == 20:
                await cluster.add_member()

    assert turn > 20
    assert sorted(name for name in found if name[:1] == b"k") == sorted(names)


@cluster_test("sockets", size=2, resp_bind="127.0.0.1:0", member_quorum=2)
async def test_without_the_member_quorum_nothing_is_done_and_clients_are_told(
    cluster: TestCluster,
) -> None:
    """`CLUSTERDOWN`, as clients know it from Redis Cluster."""
    async with RawClient(address_of(cluster, 0)) as client:
        assert await client.ask(b"SET", b"k", b"v") == b"+OK\r\n"
        await cluster.kill(1)

        async def is_down() -> bool:
            return (await client.ask(b"SET", b"k", b"w")).startswith(b"-CLUSTERDOWN not applied: ")

        await eventually(is_down, within=20, what="the loss of the member quorum")
        for command in ((b"GET", b"k"), (b"INCR", b"n"), (b"DEL", b"k"), (b"DBSIZE",)):
            assert (await client.ask(*command)).startswith(b"-CLUSTERDOWN not applied: ")
        assert await client.ask(b"PING") == b"+PONG\r\n"


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (ReplyError("ERR syntax error"), "ERR syntax error"),
        (NoQuorumError("x"), "CLUSTERDOWN not applied: x"),
        (ClosedError("x"), "CLUSTERDOWN not applied: x"),
        (NotOwnerError("x"), "TRYAGAIN not applied: x"),
        (OverloadedError("x"), "TRYAGAIN not applied: x"),
        (UnavailableError("x"), "TRYAGAIN not applied: x"),
        (OperationTimeoutError("x"), Doubt("TRYAGAIN x")),
        (ConnectionLostError("x"), Doubt("TRYAGAIN x")),
        (BatchError("x"), Doubt("TRYAGAIN x")),
        (CodecError("x"), "ERR not applied: x"),
        (CacheError("x"), "ERR x"),
        (
            WrongTypeError("x"),
            "WRONGTYPE Operation against a key holding the wrong kind of value",
        ),
        (KeyError("x"), Doubt("ERR internal error; see the member's log")),
    ],
)
def test_errors_say_what_was_applied(error: Exception, text: str | Doubt) -> None:
    """The table of docs/redis.md."""
    assert failure(error) == (ErrorReply(text) if isinstance(text, str) else text)


@pytest.mark.processes
async def test_the_command_line_serves_redis_clients() -> None:
    """`cache node --resp-bind`: its ready line says where."""
    process = await asyncio.create_subprocess_exec(
        *(
            sys.executable,
            "-m",
            "cache",
            "node",
            "--bind",
            "127.0.0.1:0",
            "--json",
            "--stop-at-eof",
        ),
        *("--resp-bind", "127.0.0.1:0", "--resp-password", "correct horse", "--log-level", "error"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        async with asyncio.timeout(30):
            ready = json.loads(await process.stdout.readline())
        async with RawClient(ready["resp_address"]) as client:
            assert await client.ask(b"PING") == b"-NOAUTH Authentication required.\r\n"
            assert await client.ask(b"AUTH", b"correct horse") == b"+OK\r\n"
            assert await client.ask(b"DBSIZE") == b":0\r\n"
        process.stdin.close()
        assert await asyncio.wait_for(process.wait(), 30) == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
