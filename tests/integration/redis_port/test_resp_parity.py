"""Cluster members and a redis-server return identical bytes for identical requests."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import Final

import pytest

from cache.cluster.ids import Address
from cache.ports.redis.parser import split_line
from cache.testing import TestCluster, cluster_test
from tests.support.resp_client import RawClient, encode, redis_server
from tests.support.resp_script import DIFFERENT, sections

PASSWORD: Final = "correct horse"

LOGIN: Final = (
    "GET k",
    "PING",
    "BOGUS",
    "GET",
    "CLIENT ID",
    "HELLO",
    "HELLO 3",
    "HELLO 3 SETNAME me",
    "AUTH wrong",
    "AUTH other wrong",
    "AUTH default wrong",
    "HELLO 3 AUTH default wrong",
    "GET k",
    'AUTH "correct horse"',
    "GET k",
    "RESET",
    "GET k",
    'AUTH default "correct horse"',
    "GET k",
    "AUTH wrong",
    "GET k",
)

TRANSACTIONS: Final = """
    EXEC; DISCARD; MULTI; EXEC; MULTI; MULTI; WATCH a; SET a 1; DISCARD; GET a;
    MULTI; SET a 1; BOGUS; SET a 2; EXEC; MULTI; SET a 1; GET; EXEC; GET a;
    MULTI; SET a text EX 100; INCR a; APPEND a s; TTL a; TYPE a; OBJECT REFCOUNT a; PING; PUBLISH c m; EXEC;
    MULTI; RENAME a {a}b; EXISTS a {a}b {a}b; PERSIST {a}b; MSET a 1 {a}b; DEL {a}b {a}b; SETNX a 1; EXEC;
    MULTI; MSET a 1 b 2 c 3 a 4; EXPIRE b 0; MGET c a b a; DEL a b d; EXISTS a c c; SET d 1 EX 0; EXEC;
    WATCH a; MULTI; INCR a; EXEC; WATCH a; SET a 1; WATCH a; MULTI; UNWATCH; INCR a; EXEC; GET a;
    WATCH a; DEL a; MULTI; PUBLISH c m; EXEC; WATCH a {a}b; SET {a}b 1; MULTI; INCR a; EXEC;
    WATCH a; SET a 1; UNWATCH; MULTI; INCR a; EXEC; MULTI; INCR a; RESET; GET a;
    EVALSHA 0000000000000000000000000000000000000000 0; SCRIPT EXISTS 00; SCRIPT FLUSH
"""

BROKEN: Final = (
    b"*x\r\n",
    b"*2147483648\r\n",
    b"*99999999999999999999\r\n",
    b"*1\r\n$x\r\n",
    b"*1\r\n$-1\r\n",
    b"*1\r\n$536870913\r\n",
    b"*1\r\n*1\r\n$4\r\nPING\r\n",
    b"*2\r\n$4\r\nECHO\r\n:1\r\n",
    b"*" + b"1" * 70_000,
    b"*1\r\n$" + b"1" * 70_000,
    b"a" * 70_000,
    b'GET "unbalanced\r\n',
    b"GET 'a'b\r\n",
    b"POST / HTTP/1.1\r\nHost: a\r\n\r\nPING\r\n",
    b"GET / HTTP/1.1\r\nHost: a\r\n\r\nPING\r\n",
    b"PING\r\n*-1\r\n*0\r\n\r\n\n  \r\nPING\n*x\r\nPING\r\n",
)
"""Inputs that close a connection. The server still answers the commands before them."""

INLINE: Final = (
    b"ECHO plain\r\n",
    b'ECHO "quoted \\x41\\n\\r\\t\\b\\a\\\\ \\q"\r\n',
    b"ECHO 'single \\' \\n'\r\n",
    b'ECHO ""\r\n',
    b"  ECHO   blanks  \n",
    b'ECHO "\\xg1"\r\n',
)


async def replies(client: RawClient, lines: Sequence[str]) -> list[bytes]:
    """Send each line when the one before is answered; some are answered more than once."""
    answers = []
    for line in lines:
        await client.send(encode(*split_line(line.encode())) + encode(b"PING", b"mark"))
        answer = b""
        while not (reply := await client.reply()).endswith(b"$4\r\nmark\r\n"):
            answer += reply
        answers.append(answer)
    return answers


def differences(lines: Sequence[object], ours: list[bytes], theirs: list[bytes]) -> list[str]:
    return [
        f"{line!r}: redis {other!r}, here {own!r}"
        for line, own, other in zip(lines, ours, theirs, strict=True)
        if own != other and line not in DIFFERENT
    ]


def address_of(cluster: TestCluster, number: int) -> Address:
    """Return where some member, each in its turn, serves Redis clients."""
    address = cluster.member(number % 3).node.resp_address
    assert address is not None, "asked for by the test's settings"
    return address


@pytest.mark.redis
@cluster_test("sockets", size=3, resp_bind="127.0.0.1:0")
async def test_commands_are_answered_as_by_redis(cluster: TestCluster) -> None:
    """Several hundred commands, errors among them, in both protocols, each section through another member."""
    found = []
    async with redis_server() as theirs:
        for protocol, (number, (_, lines)) in product((b"2", b"3"), enumerate(sections())):
            ours = address_of(cluster, number)
            async with RawClient(theirs) as redis, RawClient(ours) as member:
                for client in (redis, member):
                    await client.ask(b"HELLO", protocol)
                    await client.ask(b"FLUSHALL")
                answers = await replies(member, lines), await replies(redis, lines)
            found += differences(lines, *answers)

    assert found == []


@pytest.mark.redis
@cluster_test("sockets", size=3, resp_bind="127.0.0.1:0")
async def test_transactions_are_answered_as_by_redis(cluster: TestCluster) -> None:
    lines = [line.encode().split() for line in TRANSACTIONS.split(";")]
    async with redis_server() as theirs:
        for protocol in (2, 3):
            answers = []
            for address in (address_of(cluster, protocol), theirs):
                async with RawClient(address) as client:
                    await client.ask(b"HELLO", b"%d" % protocol)
                    await client.ask(b"FLUSHALL")
                    answers.append([(line, await client.ask(*line)) for line in lines])

            assert answers[1] == answers[0]


@pytest.mark.redis
@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0", resp_password=PASSWORD)
async def test_passwords_are_asked_for_as_by_redis(cluster: TestCluster) -> None:
    """Before it is said nothing but AUTH, HELLO, QUIT and RESET is done; `RESET` forgets it."""
    answers = []
    async with redis_server("--requirepass", PASSWORD) as theirs:
        for address in (address_of(cluster, 0), theirs):
            async with RawClient(address) as client:
                words = [split_line(line.encode()) for line in LOGIN]
                answers.append([await client.ask(*line) for line in words])

    assert differences(LOGIN, *answers) == []


@pytest.mark.redis
@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_what_is_no_command_ends_the_connection_as_with_redis(cluster: TestCluster) -> None:
    """Replies, error text and end of the stream are the same."""
    answers: list[list[bytes]] = []
    async with redis_server() as theirs:
        for address in (address_of(cluster, 0), theirs):
            seen = []
            for data in BROKEN:
                async with RawClient(address) as client:
                    await client.send(data)
                    seen.append(await client.end())
            answers.append(seen)

    assert differences([data[:40] for data in BROKEN], *answers) == []


@pytest.mark.redis
@cluster_test("sockets", size=1, resp_bind="127.0.0.1:0")
async def test_inline_commands_are_read_as_by_redis(cluster: TestCluster) -> None:
    """Quotes, escapes and blanks, as people type them."""
    answers: list[list[bytes]] = []
    async with redis_server() as theirs:
        for address in (address_of(cluster, 0), theirs):
            async with RawClient(address) as client:
                seen = []
                for line in INLINE:
                    await client.send(line)
                    seen.append(await client.reply())
                answers.append(seen)

    assert differences(INLINE, *answers) == []
