"""The resolver expands names, shares lookups, and outlasts slow or failed ones."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import patch

import pytest

from cache.cluster.ids import Address
from cache.cluster.net import names
from cache.cluster.net.names import Answer, Resolver
from tests.support.fake_dns import fake_dns

WEB = Address("web.test:1")
HOSTS = ["127.0.0.1", "127.0.0.2"]
EXPANDED = [Address(f"{host}:1") for host in HOSTS]


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [(HOSTS, EXPANDED), (["::1", "127.0.0.1"], [WEB]), (["127.0.0.1"] * 2, [WEB]), ([], [WEB])],
)
async def test_only_a_name_of_several_hosts_is_replaced(
    hosts: list[str], expected: list[str]
) -> None:
    others = [Address("[::1]:2"), Address("no address")]

    with fake_dns(web=hosts):
        assert [*expected, *others] == await Resolver().expand([WEB, *others])


async def test_only_expanded_addresses_have_the_certificate_of_the_name() -> None:
    resolver = Resolver()
    with fake_dns(web=HOSTS):
        await resolver.expand([WEB])

    assert "web.test" == resolver.certificate_name(EXPANDED[1])
    assert "127.0.0.2" == resolver.certificate_name(Address("127.0.0.2:2"))


async def test_the_last_answer_replaces_a_failed_lookup_until_it_is_too_old() -> None:
    resolver = Resolver()
    with fake_dns(web=HOSTS) as zone:
        await resolver.expand([WEB])
        zone.clear()

        assert EXPANDED == await resolver.expand([WEB])
        with patch.object(names, "FRESH_SECONDS", names.STALE_SECONDS_MAX):
            assert Answer(HOSTS) == await resolver.resolve("web.test")
        with patch.object(names, "STALE_SECONDS_MAX", 0.0), pytest.raises(socket.gaierror):
            await resolver.resolve("web.test")


async def test_a_slow_lookup_is_shared_and_serves_later_callers() -> None:
    resolver = Resolver()
    lookups = [asyncio.Future[list[str]](), asyncio.Future[list[str]]()]
    with (
        patch.multiple(names, EXPANSION_PATIENCE=0.0, DIAL_PATIENCE=0.0, FRESH_SECONDS=0.0),
        patch.object(names, "start_lookup", side_effect=lookups),
    ):
        assert [WEB] == await resolver.expand([WEB])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(resolver.resolve("web.test"), 0.01)
        lookups[0].set_result(HOSTS)

        assert Answer(HOSTS) == await resolver.resolve("web.test")
        assert Answer(HOSTS, is_stale=True) == await resolver.resolve("web.test")
        assert EXPANDED == await resolver.expand([WEB])


async def test_patience_counts_from_the_start_of_a_shared_lookup() -> None:
    resolver = Resolver()
    with (
        patch.object(names, "EXPANSION_PATIENCE", 0.01),
        patch.object(names, "start_lookup", return_value=asyncio.Future[list[str]]()),
        patch("asyncio.wait", wraps=asyncio.wait) as wait,
    ):
        await resolver.expand([WEB])
        await resolver.expand([WEB])

    assert wait.call_args.kwargs["timeout"] < 0.005


@pytest.mark.parametrize(
    ("prefers_ipv6", "part"), [(False, slice(2)), (True, slice(2, 4)), (None, slice(4))]
)
async def test_a_dual_stack_name_expands_to_the_family_of_the_node(
    prefers_ipv6: bool | None, part: slice
) -> None:
    resolver = Resolver()
    resolver.prefers_ipv6 = prefers_ipv6

    with fake_dns(web=[*HOSTS, "fd00::1", "fd00::2"]):
        assert [*EXPANDED, "[fd00::1]:1", "[fd00::2]:1"][part] == await resolver.expand([WEB])
