"""`cache --app NAME members` and its kin, against real members."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from cache import open as open_cache
from cache.cli.commands import cli
from cache.cluster import ClusterConfig, Node
from cache.errors import OperationTimeoutError, UnavailableError
from cache.values.codec import encode_key
from tests.integration.hosts.members import end_members
from tests.support.ports import host_address
from tests.support.waiting import eventually

HOT = "hot\x1b[2J" + "x" * 200


async def cache(*arguments: str) -> Result:
    environment = dict.fromkeys(("CACHE_AT", "CACHE_SECRET"))
    return await asyncio.to_thread(CliRunner().invoke, cli, arguments, env=environment)


async def settled(*nodes: Node) -> None:
    async def is_settled() -> bool:
        return all(one.stats().settled and one.stats().backups for one in nodes)

    await eventually(is_settled, within=30, what="settled")


@pytest.fixture
async def shop() -> AsyncIterator[tuple[Node, Node, tuple[str, ...]]]:
    """Two members, and the options that name the first."""
    config = ClusterConfig.local(partition_count=16)
    async with Node(config) as one, Node(config.with_changes(peers=(one.address,))) as other:
        await settled(one, other)
        await one.map("users").set("ada", "private", ttl="90m")
        yield one, other, ("--at", one.address)


@pytest.mark.processes
async def test_the_member_of_an_application_is_found_by_its_name_and_has_its_counts(
    tmp_path: Path,
) -> None:
    app, address = ("--app", "shop", "--directory", str(tmp_path)), host_address(tmp_path)
    options = f"peers={address}&advertise={address}&secret=a-long-secret&partition_count=16"
    try:
        async with open_cache(f"cluster://siblings/shop?directory={tmp_path}&{options}") as shop:
            await shop.set("tea", "80")

            async def is_counted() -> bool:
                await shop.get_many(["tea", "coffee"])
                counts = shop.node.inspect("metrics")["maps"]["shop"]
                return counts["sets"] == 1 and counts["hits"] == counts["misses"] > 0

            await eventually(is_counted, within=30, what="the worker's counts")

            async def is_hot() -> bool:
                await shop.get_many(["coffee"])
                for _ in range(500):
                    await shop.get("tea")
                return [encode_key("tea")] == [
                    one[1] for one in shop.node.inspect("host")["recent"]["hot"][:1]
                ]

            await eventually(is_hot, within=30, what="the worker's hot key")
            told = [
                (await cache(*app, *command.split(), "--secret", "a-long-secret")).stdout
                for command in ("get tea", "ready", "members --json")
            ]
    finally:
        end_members(tmp_path)

    assert ["80\n", "ready\n"] == told[:2]
    assert [address] == [one["address"] for one in json.loads(told[2])["members"]]


async def test_members_and_keys_are_described(
    shop: tuple[Node, Node, tuple[str, ...]],
) -> None:
    one, other, app = shop

    listed, explained = await cache("members", "--json", *app), await cache("explain", "ada", *app)

    overview = json.loads(listed.stdout)
    assert [one.id, other.id] == [row["id"] for row in overview["members"]]
    assert ([], True) == (overview["problems"], overview["restart"]["safe"])
    assert "private\n" == (await cache("get", "ada", "--map", "users", *app)).stdout
    facts = {line[:11].strip(): line[13:] for line in explained.stdout.splitlines()}
    owner, backup = (one, other) if one.map("users").owner_of("ada") == one.id else (other, one)
    assert f"{owner.name} at {owner.address}" == facts["owner"]
    assert ("users", backup.name, "1.5 h") == (facts["map"], facts["copies"], facts["time left"])
    assert "private" not in explained.stdout
    absent = await cache("explain", "bob", *app)
    assert (1, "cache: no key 'bob' in any map\n") == (absent.exit_code, absent.stderr)


async def test_a_silent_member_is_suspect_in_json_too(
    shop: tuple[Node, Node, tuple[str, ...]], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, other, app = shop
    monkeypatch.setattr(
        other._part.services.monitoring, "report", Mock(side_effect=UnavailableError)
    )

    listed = json.loads((await cache("members", "--json", *app)).stdout)

    assert ["alive", "suspect"] == [row["state"] for row in listed["members"]]
    assert (1, False) == (len(listed["problems"]), listed["restart"]["safe"])


@pytest.mark.parametrize("command", ["maps", "keys"])
async def test_figures_that_lack_a_silent_member_say_so(
    shop: tuple[Node, Node, tuple[str, ...]], monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    _, other, app = shop
    monkeypatch.setattr(
        other._part.services.monitoring, "report", Mock(side_effect=UnavailableError)
    )
    monkeypatch.setattr("cache.cli.observing.MEASURE_TIME", 0.0)

    result = await cache(command, "--json", *app)

    assert f"{other.name} at {other.address} does not respond" in result.stderr
    assert json.loads(result.stdout)


async def test_a_member_with_an_invalid_report_is_not_called_silent(
    shop: tuple[Node, Node, tuple[str, ...]], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, other, app = shop
    monkeypatch.setattr(other._part.services.monitoring, "report", Mock(return_value={}))
    monkeypatch.setattr("cache.cli.observing.MEASURE_TIME", 0.0)

    result = await cache("keys", *app)

    assert f"{other.name} at {other.address} sends an invalid report" in result.stderr


@pytest.mark.parametrize(
    ("key", "typed"),
    [(42, "42"), (b"bob", "bob"), (b"bob", "b'bob'"), (b"\xff'\\\n", repr(b"\xff'\\\n"))],
)
async def test_explain_finds_keys_that_are_not_text(key: bytes | int, typed: str) -> None:
    async with Node(ClusterConfig.local(partition_count=4)) as node:
        await node.map("users").set(key, 1)

        explained = await cache("explain", typed, "--json", "--at", node.address)

    assert [str(key)] == [one["key"] for one in json.loads(explained.stdout)]


@pytest.mark.parametrize("replica_count", [1, 2])
async def test_explain_names_a_silent_owner(
    monkeypatch: pytest.MonkeyPatch, replica_count: int
) -> None:
    """A backup describes the key, if there is one."""
    config = ClusterConfig.local(name="ada", partition_count=16, replica_count=replica_count)
    async with (
        Node(config) as ada,
        Node(config.with_changes(name="bob", peers=(ada.address,))) as bob,
    ):

        async def is_shared() -> bool:
            return all(one.stats().settled and one.stats().owned == 8 for one in (ada, bob))

        await eventually(is_shared, within=30, what="shared")
        key = next(key for key in map(str, range(99)) if bob.map("users").owner_of(key) == bob.id)
        await ada.map("users").set(key, 1)
        silence = Mock(side_effect=OperationTimeoutError("no reply"))
        monkeypatch.setattr(bob._part.services.monitoring, "report", silence)

        explained = await cache("explain", key, "--map", "users", "--at", ada.address)

    assert f"bob at {bob.address}" in explained.output.split("\n", 1)[1]
    code, said = (
        (0, "ada, because the owner does not") if replica_count > 1 else (3, "nor a backup")
    )
    assert (code, True) == (explained.exit_code, said in explained.output)


async def test_traffic_is_measured_and_a_hostile_key_is_tamed(
    shop: tuple[Node, Node, tuple[str, ...]],
) -> None:
    one, other, app = shop
    users = (other if one.map("users").owner_of(HOT) == one.id else one).map("users")
    await users.set(HOT, 1)

    async def under_load(command: str) -> str:
        running = asyncio.ensure_future(cache(command, *app))
        while not running.done():
            await asyncio.gather(*(users.get(HOT) for _ in range(31)))
            await asyncio.wait([running], timeout=0.02)
        return running.result().stdout

    maps, keys, top = [await under_load(command) for command in ("maps", "keys", "top")]

    row = maps.splitlines()[1].split()
    assert (["users", "2"], True) == (row[:2], "100%" in row)
    assert all(r"hot\x1b[2Jx" in text and "\x1b" not in text for text in (keys, top))
    assert one.name in top
    assert max(map(len, (maps + keys).splitlines())) <= 100


async def test_no_drain_is_suggested_for_a_member_inside_an_application() -> None:
    async with open_cache(ClusterConfig.local(partition_count=16), map="shop") as shop:
        config = ClusterConfig.local(partition_count=16, peers=(shop.node.address,))
        async with Node(config) as ada:
            await settled(ada, shop.node)

            restart = (await ada.observer().overview())["restart"]

            assert (shop.node.name, None) == (restart["next"], restart["command"])


async def test_a_death_is_shown_at_an_address() -> None:
    settings = ClusterConfig.local(name="ada", zone="z1", host="h1", partition_count=16)
    async with Node(settings) as ada:
        async with Node(settings.with_changes(name="b" * 30, peers=(ada.address,))) as bob:
            await settled(ada, bob)
            healthy = (await cache("members", "--at", ada.address)).stdout
            await bob.abort()

        async def is_alone() -> bool:
            return len(ada.members()) == 1

        await eventually(is_alone, within=30, what="alone")
        members, events = [
            (await cache(command, "--at", ada.address)).stdout for command in ("members", "events")
        ]

    for text in (
        "ada*",
        ada.address,
        f"{os.getpid()}  z1/h1",
        "b" * 30,
        f"cache drain --at {ada.address}",
    ):
        assert text in healthy
    assert f"{bob.name} died" in members
    assert "May a member restart? No." in members
    assert events.index(f"{bob.name} joined") < events.index(f"{bob.name} died")


@pytest.mark.parametrize("command", ["members", "top", "stats"])
async def test_an_application_that_does_not_run_is_named(tmp_path: Path, command: str) -> None:
    result = await cache("--app", "shop", "--directory", str(tmp_path), command)

    assert (3, True) == (result.exit_code, "cluster://siblings/shop has no store" in result.stderr)


async def test_the_dashboard_refuses_a_short_token(tmp_path: Path) -> None:
    app = ("--app", "shop", "--directory", str(tmp_path))

    result = await cache(*app, "dashboard", "--http-token", "short")

    assert (2, True) == (result.exit_code, "http_token" in result.stderr)


async def test_keys_lists_the_matches_of_all_members(shop) -> None:
    one, _, app = shop
    names = sorted(f"user:{number}" for number in range(3000))
    await one.map("users").set_many(dict.fromkeys(names, 1))

    assert names == (await cache("keys", "user:*", "--map", "users", *app)).stdout.split()
