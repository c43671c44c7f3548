"""`cache --app NAME members` and its kin, against real members."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner, Result

from cache.cli.commands import cli
from cache.cli.options import Target
from cache.cluster import ClusterConfig, Node, Siblings, siblings_config
from cache.cluster.monitoring.meter import MAPS_MAX
from cache.cluster.opened import ClusterCache
from cache.errors import OperationTimeoutError, UnavailableError
from tests.integration.waiting import eventually

HOT = "hot\x1b[2J" + "x" * 200


async def cache(*arguments: str) -> Result:
    environment = dict.fromkeys(("CACHE_AT", "CACHE_SECRET"))
    return await asyncio.to_thread(CliRunner().invoke, cli, arguments, env=environment)


async def settled(*nodes: Node) -> None:
    async def is_settled() -> bool:
        return all(one.stats().settled and one.stats().backups for one in nodes)

    await eventually(is_settled, within=30, what="settled")


@pytest.fixture
async def shop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Node, Node, tuple[str, ...]]]:
    """Two siblings that are members, as with `peers`."""
    monkeypatch.setattr(Siblings, "shares_a_store", False)
    config = siblings_config("shop", discovery=Siblings("shop", str(tmp_path)), partition_count=16)
    async with Node(config) as one, Node(config) as other:
        await settled(one, other)
        await one.map("users").set("ada", "private", ttl="90m")
        yield one, other, ("--app", "shop", "--directory", str(tmp_path))


async def test_the_default_map_of_an_application_has_its_name(
    shop: tuple[Node, Node, tuple[str, ...]],
) -> None:
    one, _, app = shop
    await one.map("shop").set("tea", "80")

    assert "80\n" == (await cache(*app, "get", "tea")).stdout
    assert "1\n" == (await cache(*app, "delete", "tea")).stdout


async def test_an_application_is_found_by_its_name(
    shop: tuple[Node, Node, tuple[str, ...]],
) -> None:
    one, other, app = shop

    listed, explained = await cache(*app, "members", "--json"), await cache("explain", "ada", *app)

    overview = json.loads(listed.stdout)
    assert [one.id, other.id] == [row["id"] for row in overview["members"]]
    assert ([], True) == (overview["problems"], overview["restart"]["safe"])
    assert "private\n" == (await cache(*app, "get", "ada", "--map", "users")).stdout
    facts = {line[:11].strip(): line[13:] for line in explained.stdout.splitlines()}
    owner, backup = (one, other) if one.map("users").owner_of("ada") == one.id else (other, one)
    assert f"{owner.name} at {owner.address}" == facts["owner"]
    assert ("users", backup.name, "1.5 h") == (facts["map"], facts["copies"], facts["time left"])
    assert "private" not in explained.stdout
    absent = await cache(*app, "explain", "bob")
    assert (1, "cache: no key 'bob' in any map\n") == (absent.exit_code, absent.stderr)


async def test_a_command_asks_the_next_worker_if_one_does_not_answer(
    shop: tuple[Node, Node, tuple[str, ...]], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _, app = shop
    monkeypatch.setattr(
        Target, "find", lambda self, find=Target.find: (["127.0.0.1:1", one.address], find(self)[1])
    )

    assert "private\n" == (await cache(*app, "get", "ada", "--map", "users")).stdout


async def test_a_silent_member_is_suspect_in_json_too(
    shop: tuple[Node, Node, tuple[str, ...]], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, other, app = shop
    monkeypatch.setattr(other._services.monitoring, "report", Mock(side_effect=UnavailableError))

    listed = json.loads((await cache(*app, "members", "--json")).stdout)

    assert ["alive", "suspect"] == [row["state"] for row in listed["members"]]
    assert (1, False) == (len(listed["problems"]), listed["restart"]["safe"])


@pytest.mark.parametrize("command", ["maps", "keys"])
async def test_figures_that_lack_a_silent_member_say_so(
    shop: tuple[Node, Node, tuple[str, ...]], monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    _, other, app = shop
    monkeypatch.setattr(other._services.monitoring, "report", Mock(side_effect=UnavailableError))
    monkeypatch.setattr("cache.cli.observing.MEASURE_TIME", 0.0)

    result = await cache(*app, command, "--json")

    assert f"{other.name} at {other.address} does not respond" in result.stderr
    assert json.loads(result.stdout)


async def test_a_member_with_an_invalid_report_is_not_called_silent(
    shop: tuple[Node, Node, tuple[str, ...]], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, other, app = shop
    monkeypatch.setattr(other._services.monitoring, "report", Mock(return_value={}))
    monkeypatch.setattr("cache.cli.observing.MEASURE_TIME", 0.0)

    result = await cache(*app, "keys")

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
        monkeypatch.setattr(bob._services.monitoring, "report", silence)

        explained = await cache("explain", key, "--map", "users", "--at", ada.address)

    assert f"bob at {bob.address}" in explained.output.split("\n", 1)[1]
    code, said = (
        (0, "ada, because the owner does not") if replica_count > 1 else (3, "nor a backup")
    )
    assert (code, True) == (explained.exit_code, said in explained.output)


async def test_explain_says_when_it_has_not_searched_every_map() -> None:
    async with Node(ClusterConfig.local(partition_count=1)) as node:
        for number in range(MAPS_MAX + 1):
            await node.map(f"map-{number}").set(f"key-{number}", 1)

        missed = await cache("explain", f"key-{MAPS_MAX}", "--at", node.address)

    assert f"in the first {MAPS_MAX} maps; name its map with --map" in missed.stderr


async def test_explain_finds_a_key_beside_many_emptied_maps() -> None:
    async with Node(ClusterConfig.local(partition_count=1)) as node:
        for number in range(MAPS_MAX):
            await node.map(f"map-{number}").set("key", 1)
            await node.map(f"map-{number}").delete("key")
        await node.map("users").set("ada", 1)

        assert 0 == (await cache("explain", "ada", "--at", node.address)).exit_code


async def test_traffic_is_measured_and_a_hostile_key_is_tamed(
    shop: tuple[Node, Node, tuple[str, ...]],
) -> None:
    one, other, app = shop
    users = (other if one.map("users").owner_of(HOT) == one.id else one).map("users")
    await users.set(HOT, 1)

    async def under_load(command: str) -> str:
        running = asyncio.ensure_future(cache(*app, command))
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
    async with ClusterCache[int](ClusterConfig.local(partition_count=16), "shop") as shop:
        config = ClusterConfig.local(partition_count=16, peers=(shop.node.address,))
        async with Node(config) as ada:
            await settled(ada, shop.node)

            restart = (await ada.observer().overview())["restart"]

            assert (shop.node.name, None) == (restart["next"], restart["command"])


async def test_a_worker_keeps_its_process_id_while_it_is_silent_and_when_it_is_dead() -> None:
    """An operator needs the id most to end a frozen worker, or to find a dead one in a log."""
    async with Node(ClusterConfig.local(partition_count=16)) as ada:
        config = ClusterConfig.local(partition_count=16, peers=(ada.address,))
        async with ClusterCache[int](config, "shop") as shop:
            await settled(ada, shop.node)

            async def is_shown(state: str) -> bool:
                rows = (await ada.observer().overview())["members"]
                return (state, os.getpid()) == (rows[-1]["state"], rows[-1]["pid"])

            with patch.object(
                shop.node._services.monitoring, "report", side_effect=UnavailableError
            ):
                assert await is_shown("suspect")
            await shop.node.abort()
            await eventually(lambda: is_shown("dead"), within=30, what="dead, with its id")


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
