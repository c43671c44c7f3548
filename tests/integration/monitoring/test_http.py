"""The HTTP port: probes, metrics, and who may read them."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import sys
from contextlib import AsyncExitStack, suppress
from functools import partial
from subprocess import PIPE, check_output
from typing import Any
from unittest.mock import AsyncMock, patch

import aiohttp
import pytest

import cache
from cache.cluster import ClusterConfig, Node
from cache.cluster.ids import Address, parse_address
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.credentials import user_token
from cache.cluster.replication.feed import BackupFeed
from cache.errors import ConfigError, NoQuorumError
from cache.ports.http.dashboard import VIEWS
from cache.ports.http.server import BODY_BYTES_MAX, CONNECTIONS_MAX, HttpPort
from tests.support.http_client import fetch, free_address
from tests.support.waiting import eventually

TOKEN = "a-long-token"


def node_with(**settings: Any) -> Node:  # Any: field values
    return Node(
        ClusterConfig.local(**{"http_bind": "127.0.0.1:0", "partition_count": 16} | settings)
    )


async def status_becomes(address: str | None, path: str, status: int) -> None:
    async def has_it() -> bool:
        with suppress(aiohttp.ClientError):
            return (await fetch(address, path)).status == status
        return False

    await eventually(has_it, within=20, what=f"{status} at {path}")


async def test_metrics_have_hits_by_map_and_a_histogram() -> None:
    async with node_with(name="a") as node:
        users = node.map('us"e\\r\ns')
        await users.set_many({"ada": 1, "bob": 2})
        await users.set("cy", 3)
        await users.get_many(["ada", "bob", "nobody"])

        lines = (await fetch(node.http_address, "/metrics")).text.splitlines()

    labels = r'map="us\"e\\r\ns",member="a"'
    assert f"cache_map_hits_total{{{labels}}} 2.0" in lines
    assert f"cache_map_misses_total{{{labels}}} 1.0" in lines
    assert f"cache_map_entries{{{labels}}} 3.0" in lines
    assert f'cache_call_duration_seconds_bucket{{call="write",le="+Inf",{labels}}} 3.0' in lines
    assert 'cache_member_count{member="a"} 1.0' in lines
    typed = [line.split()[2] for line in lines if line.startswith("# TYPE")]
    assert typed == [line.split()[2] for line in lines if line.startswith("# HELP")]
    assert len(typed) == len(set(typed))
    named = {
        re.sub(r"(seconds)_\w+$", r"\1", line.split("{")[0]) for line in lines if line[0] != "#"
    }
    assert set(typed) == named


async def test_the_death_of_another_member_leaves_this_one_ready() -> None:
    async with node_with() as node, node_with(peers=(node.address,)) as other:
        await other.abort()

        assert 200 == (await fetch(node.http_address, "/readyz")).status


async def test_a_member_below_its_write_quorum_stays_ready_and_serves_reads() -> None:
    """All members lose that quorum at once, so one death would take each of them out of service."""
    async with node_with(write_quorum=2) as node:
        with pytest.raises(NoQuorumError):
            await node.map("users").set("ada", 1)

        assert await node.map("users").get("ada") is None
        assert 200 == (await fetch(node.http_address, "/readyz")).status


async def test_a_member_below_its_quorum_lives_but_is_not_ready() -> None:
    async with node_with(member_quorum=2, leave_timeout=0.1) as node:
        answer = await fetch(node.http_address, "/readyz")
        assert (503, True) == (answer.status, "1 of the 2" in answer.text)
        assert 200 == (await fetch(node.http_address, "/livez")).status

        async with node_with(member_quorum=2, leave_timeout=0.1, peers=(node.address,)):
            await status_becomes(node.http_address, "/readyz", 200)


async def test_a_new_member_is_ready_once_no_partition_lacks_a_replica() -> None:
    """A rollout would otherwise stop all old members before the new ones have their entries."""
    async with node_with() as old, AsyncExitStack() as stack:
        await old.map("users").set("ada", 1)
        with patch.object(BackupFeed, "_copy"):
            new = await stack.enter_async_context(node_with(peers=(old.address,)))
            answer = await fetch(new.http_address, "/readyz")
            old_status = (await fetch(old.http_address, "/readyz")).status

        assert (200, 503, True) == (old_status, answer.status, "lack a replica" in answer.text)
        await old.map("users").set("ada", 2)
        await status_becomes(new.http_address, "/readyz", 200)


async def test_the_probes_respond_while_the_member_joins() -> None:
    address, may_go_on = free_address(), asyncio.Event()
    node = node_with(http_bind=address)

    async def join(membership: MembershipService, join=MembershipService.join) -> object:
        await may_go_on.wait()
        return await join(membership)

    with patch.object(MembershipService, "join", join):
        starting = asyncio.ensure_future(node.start())
        await status_becomes(address, "/livez", 200)
        answers = [await fetch(address, path) for path in ("/readyz", "/metrics")]
        may_go_on.set()
        await starting
    await node.close()

    assert [503, 200] == [one.status for one in answers]
    assert "starting" in answers[0].text


async def test_a_member_that_expects_others_is_ready_once_it_has_met_them() -> None:
    """Unlike `member_quorum`, `min_members` keeps the survivor of a crash in service."""
    async with node_with(min_members=2) as node:
        answer = await fetch(node.http_address, "/readyz")
        assert (503, True) == (answer.status, "1 of 2 members have joined" in answer.text)

        async with node_with(peers=(node.address,)) as other:
            await status_becomes(node.http_address, "/readyz", 200)
            await other.abort()

        async def is_alone() -> bool:
            return len(node.members()) == 1

        await eventually(is_alone, within=30, what="the other's death")
        assert 200 == (await fetch(node.http_address, "/readyz")).status


async def test_a_survivor_is_ready_although_nobody_probed_it_before_the_crash() -> None:
    async with node_with(min_members=2) as node:
        async with node_with(peers=(node.address,)) as other:
            await other.abort()

        async def is_alone() -> bool:
            return len(node.partition_table().present) == 1

        await eventually(is_alone, within=30, what="a table without the other")
        assert 200 == (await fetch(node.http_address, "/readyz")).status


async def test_a_leaving_member_is_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    async with node_with() as node:

        async def probe() -> None:
            paths = ("/livez", "/readyz", "/metrics")
            seen.extend([(await fetch(node.http_address, path)).status for path in paths])

        monkeypatch.setattr(node._part.services.ports, "finish", probe)

    assert [200, 503, 200] == seen


async def test_members_with_ports_of_their_own_report_only_themselves() -> None:
    async with (
        node_with(name="a", http_bind=free_address()) as node,
        node_with(name="b", http_bind=free_address(), peers=(node.address,)),
    ):
        text = (await fetch(node.http_address, "/metrics")).text

    assert {"a"} == set(re.findall(r'member="(\w+)"', text))


async def test_a_taken_port_fails_the_start_and_names_the_setting() -> None:
    async with node_with() as node:
        with pytest.raises(OSError, match="http_bind="):
            await node_with(http_bind=node.http_address).start()


@pytest.mark.parametrize("host", ["evil.example", "127.0.0.1.evil.example:80", "localhost@evil"])
async def test_a_foreign_host_gets_only_the_probes(host: str) -> None:
    async with node_with() as node:
        paths = ("/livez", "/readyz", "/metrics", "/api/keys", "/")
        statuses = [(await fetch(node.http_address, path, Host=host)).status for path in paths]

    assert [200, 200, 403, 403, 403] == statuses


async def test_a_token_from_the_url_guards_all_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTP_TOKEN", TOKEN)
    url = "cluster://127.0.0.1:0/users?http_bind=127.0.0.1:0&http_token_env=HTTP_TOKEN"
    opened: Any = cache.open(url)  # Any: of a cluster, as the URL says
    async with opened:
        address = opened.node.http_address
        for path in ("/metrics", "/api/overview"):
            assert 401 == (await fetch(address, path)).status
            assert 401 == (await fetch(address, path, Authorization=f"Bearer {TOKEN}x")).status
            assert 401 == (await fetch(address, path, Authorization=f"Basic {TOKEN}")).status
            given = await fetch(address, path, Authorization=f"bearer {TOKEN}", Host="web:7480")
            assert 200 == given.status
        assert 200 == (await fetch(address, "/readyz")).status
        assert TOKEN not in repr(opened.config)


def test_a_reachable_port_needs_a_token() -> None:
    with pytest.raises(ConfigError, match="set `http_token`"):
        ClusterConfig.local(http_bind="0.0.0.0:7480", allow_insecure_bind=True)
    with pytest.raises(ConfigError, match="http_token"):
        ClusterConfig.local(http_token="short")


async def test_every_endpoint_answers_with_json_and_bad_input_with_a_reason() -> None:
    async with node_with() as node:
        await node.map("users").set("ada", "a private value")
        get = partial(fetch, node.http_address, Authorization=f"Bearer {user_token()}")
        for name in (*VIEWS, "events", "explain", "entries"):
            answer = await get(f"/api/{name}?map=users&key=ada")
            assert json.loads(answer.text) is not None
            assert "private" not in answer.text

        assert 400 == (await get("/api/explain")).status
        assert 404 == (await get("/api/nothing")).status


async def test_idle_connections_cannot_lock_a_probe_out() -> None:
    async with node_with() as node, AsyncExitStack() as stack:
        place, readers = parse_address(node.http_address or ""), []
        for _ in range(CONNECTIONS_MAX + 8):
            reader, writer = await asyncio.open_connection(*place)
            stack.callback(writer.close)
            readers.append(reader)

        assert 200 == (await fetch(node.http_address, "/livez")).status
        assert b"" == await readers[0].read()


async def test_a_malformed_request_leaves_no_traceback(caplog: pytest.LogCaptureFixture) -> None:
    async with node_with() as node:
        reader, writer = await asyncio.open_connection(*parse_address(node.http_address or ""))
        writer.write(b"GET / HTTP/1.1\r\nContent-Length: x\r\n\r\n")
        answer = await reader.read()
        writer.close()

    assert b" 400 " in answer
    assert [] == [record for record in caplog.records if record.exc_info]


async def answer_to(node: Node, request: bytes) -> bytes:
    """Return all that the port sends before it closes the connection."""
    reader, writer = await asyncio.open_connection(*parse_address(node.http_address or ""))
    writer.write(request)
    try:
        async with asyncio.timeout(20):
            return await reader.read()
    except ConnectionError:
        return b""
    finally:
        writer.transport.abort()


async def test_a_body_is_never_decompressed() -> None:
    """A stranger's megabyte would inflate to a gigabyte, on the member's event loop."""
    body = gzip.compress(b'{"name": "x"}')
    head = (
        "POST /api/approve HTTP/1.1\r\nHost: a\r\nOrigin: http://a\r\nConnection: close\r\n"
        f"Authorization: Bearer {TOKEN}\r\nContent-Type: application/json\r\n"
        f"Content-Encoding: gzip\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    async with node_with(http_token=TOKEN) as node:
        assert b"can't decode byte 0x8b" in await answer_to(node, head.encode() + body)


async def test_a_stranger_cannot_make_a_connection_cost_much_memory_or_time() -> None:
    headers = b"".join(b"X-%d: %s\r\n" % (number, b"x" * 8000) for number in range(30))
    probe = b"GET /livez HTTP/1.1\r\nHost: a\r\n"
    chunks = b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 2000 + b"0\r\n\r\n"
    last = b"Connection: close\r\n\r\n"
    async with node_with(http_token=TOKEN) as node:
        assert b"" == await answer_to(node, probe + headers + last)
        assert b"" == await answer_to(node, probe + chunks)
        assert 1 == (await answer_to(node, probe + b"\r\n" + probe + last)).count(b"200 OK")


async def test_the_node_command_opens_the_port() -> None:
    arguments = (
        "node",
        "--bind",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
        "--json",
        "--stop-at-eof",
    )
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "cache", *arguments, stdin=PIPE, stdout=PIPE
    )
    try:
        assert process.stdout is not None
        ready = json.loads(await process.stdout.readline())

        assert 200 == (await fetch(ready["http_address"], "/readyz")).status
    finally:
        await process.communicate(b" ")


async def test_a_change_without_an_origin_or_with_a_large_body_is_not_applied(
    caplog: pytest.LogCaptureFixture,
) -> None:
    applied = AsyncMock(return_value="done")
    port = HttpPort(
        token=TOKEN, why_unready=lambda: None, metrics=AsyncMock(), reads={}, changes={"x": applied}
    )
    address = await port.start(Address("127.0.0.1:0"))
    headers = {"Authorization": f"Bearer {TOKEN}", "Content_Type": "application/json"}
    own = headers | {"Origin": f"http://{address}"}
    largest = "{}".ljust(BODY_BYTES_MAX)
    try:
        assert 403 == (await fetch(address, "/api/x", "{}", **headers)).status
        assert 400 == (await fetch(address, "/api/x", f"{largest} ", **own)).status
        applied.assert_not_called()

        assert 200 == (await fetch(address, "/api/x", largest, **own)).status
    finally:
        await port.close()

    assert 1 == caplog.text.count("http.changed action=x")


async def test_a_browser_neither_stores_nor_guesses_the_type_of_private_data() -> None:
    async with node_with() as node:
        headers = (await fetch(node.http_address, "/api/keys")).headers

    assert ("no-store", "nosniff") == (headers["Cache-Control"], headers["X-Content-Type-Options"])


FORKING = """
import asyncio, os, socket
from cache.cluster import ClusterConfig, Node
from cache.cluster.net.credentials import user_token
from cache.cluster.ids import Address, parse_address

async def main():
    async with Node(ClusterConfig.local(http_bind="127.0.0.1:0", partition_count=16)) as node:
        place = parse_address(node.http_address)
        idle = socket.create_connection(place, timeout=20)
        reader, writer = await asyncio.open_connection(*place)
        writer.write(b"GET /livez HTTP/1.0\\r\\n\\r\\n")
        await reader.read()  # The port has now accepted the earlier connection, too.
        writer.close()
        parent, child = socket.socketpair()
        if os.fork() == 0:
            parent.close()
            child.send(b"!")
            child.recv(1)  # Returns when the parent has exited.
            os._exit(0)
        parent.recv(1)
    socket.create_server(place).close()
    print("free", idle.recv(1))

asyncio.run(main())
"""


@pytest.mark.processes
def test_a_forked_child_keeps_neither_the_port_nor_its_connections() -> None:
    """No sibling could take the port over, and probes would wait for a child that never answers."""
    assert b"free b''\n" == check_output([sys.executable, "-c", FORKING], timeout=60)


@pytest.mark.parametrize(
    ("error", "status"), [(ConfigError("bad input"), 400), (ValueError("a bug"), 500)]
)
async def test_only_bad_input_is_reported_as_not_applied(error: Exception, status: int) -> None:
    changes = {"x": AsyncMock(side_effect=error)}
    port = HttpPort(
        token=TOKEN, why_unready=lambda: None, metrics=AsyncMock(), reads={}, changes=changes
    )
    address = await port.start(Address("127.0.0.1:0"))
    headers = {"Authorization": f"Bearer {TOKEN}", "Content_Type": "application/json"}
    headers["Origin"] = f"http://{address}"
    try:
        assert status == (await fetch(address, "/api/x", "{}", **headers)).status
        assert 400 == (await fetch(address, "/api/x", "{", **headers)).status
    finally:
        await port.close()
