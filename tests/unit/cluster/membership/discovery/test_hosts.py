"""A host finds itself in the host list and derives its name and addresses."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster.config import ClusterConfig, ConsistentConfig
from cache.cluster.ids import Address
from cache.cluster.membership.discovery import hosts
from cache.cluster.membership.discovery.hosts import (
    HostIdentity,
    NoRouteError,
    find_place,
    majority_of,
    place_of,
    settings_of_host,
)
from cache.errors import ConfigError
from tests.support.fake_dns import fake_dns

A, B, C = (Address(f"10.0.0.{number}:7400") for number in (1, 2, 3))
LOOPBACK = "127.0.0.1"


def find(
    peers: Mapping[Any, list[str]],
    *,
    own: set[str],
    bind_host: str = LOOPBACK,
    source: str = "10.0.0.9",
) -> HostIdentity:
    """Look on a host with these addresses, which sends to all others from `source`."""
    return find_place(
        {Address(peer): found for peer, found in peers.items()},
        bind_host=bind_host,
        is_own=own.__contains__,
        source_for=lambda host: source or None,
    )


def test_each_host_finds_itself_in_the_same_list() -> None:
    """So one line serves all of them."""
    peers = {peer: [peer.partition(":")[0]] for peer in (A, B, C)}

    places = [find(peers, own={LOOPBACK, found}) for [found] in peers.values()]

    assert [A, B, C] == [place.address for place in places]
    assert ["10.0.0.1", "10.0.0.2", "10.0.0.3"] == [place.bind_host for place in places]
    assert all(place.is_listed for place in places)
    assert 3 == len({place.name for place in places})


def test_an_ipv6_address_is_found_and_written_in_brackets() -> None:
    peers = {"[fd00::1]:7400": ["fd00::1"], "[fd00::2]:7400": ["fd00::2"]}

    place = find(peers, own={"::1", "fd00::2"})

    assert ("[fd00::2]:7400", "fd00::2") == (place.address, place.bind_host)
    assert "host-fd00-2-7400" == place.name


def test_a_name_keeps_the_members_name_when_its_address_changes() -> None:
    """The log on disk belongs to that name: a host that comes back elsewhere goes on with its vote."""
    before = find({"web1:7400": ["10.0.0.1"], "web2:7400": []}, own={"10.0.0.1"})
    after = find({"web1:7400": ["10.0.0.7"], "web2:7400": []}, own={"10.0.0.7"})

    assert [A, "10.0.0.7:7400"] == [before.address, after.address]
    assert "host-web1-7400" == before.name == after.name


def test_a_name_that_stands_for_all_hosts_names_none_of_them() -> None:
    """Service names of Docker Compose and Kubernetes resolve like this."""
    peers = {"shop:7400": ["10.0.0.1", "10.0.0.2"]}

    names = {find(peers, own={own}).name for own in ("10.0.0.1", "10.0.0.2")}

    assert {"host-10.0.0.1-7400", "host-10.0.0.2-7400"} == names


def test_a_hosts_own_name_may_stand_for_loopback_there() -> None:
    """Debian writes `127.0.1.1 web1` into /etc/hosts of web1; the others need the real address."""
    peers = {"web1:7400": ["127.0.1.1"], "web2:7400": ["10.0.0.2"]}

    place = find(peers, own={"127.0.1.1", "10.0.0.1"}, source="10.0.0.1")

    assert A == place.address
    assert place.is_listed


@pytest.mark.parametrize("other", [[], ["10.0.0.2"]], ids=["no DNS", "no route"])
def test_a_host_does_not_start_on_loopback_while_it_reaches_no_other(other: list[str]) -> None:
    """The others could never connect to it."""
    with pytest.raises(NoRouteError, match=r"network is down.*advertise="):
        find({"web1:7400": ["127.0.1.1"], "web2:7400": other}, own={"127.0.1.1"}, source="")


def test_a_second_loopback_address_of_the_own_name_is_no_other_host() -> None:
    peers = {"web1:7400": [LOOPBACK, "127.0.1.1"], "web2:7400": []}

    with pytest.raises(NoRouteError):
        find(peers, own={LOOPBACK, "127.0.1.1"})


@pytest.mark.parametrize("advertise", [None, "127.0.0.1:7400"])
@pytest.mark.parametrize("remaining", [{}, {"b": ["127.0.0.2"]}], ids=["no name", "the other name"])
async def test_a_host_keeps_its_place_during_an_outage_of_dns(
    advertise: str | None, remaining: dict[str, list[str]]
) -> None:
    settings = config(peers=("a.test:7400", "b.test:7400"), advertise=advertise, join_timeout=0.1)
    remembered: dict[str, list[str]] = {}
    with fake_dns(a=[LOOPBACK], b=["127.0.0.2"]):
        before = await place_of(settings, remembered=remembered)

    with fake_dns(**remaining), patch.object(hosts, "is_own", LOOPBACK.__eq__):
        assert before == await place_of(settings, remembered=remembered)


async def test_a_host_keeps_the_family_of_its_advertised_name_during_an_outage_of_dns() -> None:
    settings = config(peers=("a.test:7400", B), advertise="a.test:7400")

    with fake_dns():
        place = await place_of(settings, remembered={"a.test": ["2001:db8::1"]})

    assert place is not None
    assert "::" == place.bind_host


async def test_a_host_may_get_the_former_address_of_another_name() -> None:
    remembered = {"a.test": ["127.0.0.2"], "b.test": [LOOPBACK]}

    with fake_dns(a=[LOOPBACK], c=["127.0.0.3"]):
        peers = ("a.test:7400", "b.test:7400", "c.test:7400")
        place = await place_of(config(peers=peers), remembered=remembered)

    assert place is not None
    assert "host-a.test-7400" == place.name


def test_the_only_host_may_stay_on_loopback() -> None:
    assert "127.0.1.1:7400" == find({"web1:7400": ["127.0.1.1"]}, own={"127.0.1.1"}).address


async def test_a_host_waits_for_dns_before_it_chooses_its_address() -> None:
    settings = config(peers=("a.test:7400", "b.test:7400"), join_timeout=60.0)
    answers = [{"a.test": ["127.0.1.1"]}, {"a.test": ["127.0.1.1"], "b.test": ["192.0.2.2"]}]

    with (
        patch.object(hosts, "_resolve_all", side_effect=answers),
        patch.object(hosts, "source_for", return_value="192.0.2.1"),
        patch.object(hosts, "is_own", "127.0.1.1".__eq__),
        patch.object(hosts, "ROUTE_INTERVAL", 0.0),
    ):
        place = await place_of(settings)

    assert place is not None
    assert "192.0.2.1:7400" == place.address


def test_the_configured_address_says_which_of_several_is_meant() -> None:
    """Several hosts on one machine, as tests have them: each of their addresses is this machine's."""
    peers = {f"127.0.0.{number}:7400": [f"127.0.0.{number}"] for number in (1, 2)}

    place = find(peers, own={"127.0.0.1", "127.0.0.2"}, bind_host="127.0.0.2")

    assert "127.0.0.2:7400" == place.address


def test_several_entries_for_one_host_are_refused() -> None:
    """It would count twice in every majority."""
    with pytest.raises(
        ConfigError, match=r"10\.0\.0\.1:7400 and web1:7400 are all this host.*advertise="
    ):
        find({A: ["10.0.0.1"], "web1:7400": ["10.0.0.1"]}, own={"10.0.0.1"})


def test_a_host_that_is_not_listed_takes_part_without_a_vote() -> None:
    """The listed ones do not count it, so that with its vote two halves could each be a majority."""
    place = find({A: ["10.0.0.1"], B: ["10.0.0.2"]}, own={"10.0.0.9"})

    assert "10.0.0.9:7400" == place.address
    assert not place.is_listed


def test_without_a_network_there_is_an_error_that_says_so() -> None:
    with pytest.raises(ConfigError, match="reaches none of the others"):
        find({A: ["10.0.0.1"]}, own=set(), source="")
    with pytest.raises(ConfigError, match="names are unknown"):
        find({"web1:7400": []}, own=set())


def test_a_wildcard_stays_one() -> None:
    """A host that binds all interfaces still advertises its listed address."""
    place = find({A: ["10.0.0.1"], B: ["10.0.0.2"]}, own={"10.0.0.1"}, bind_host="0.0.0.0")

    assert (A, "0.0.0.0") == (place.address, place.bind_host)


@pytest.mark.parametrize(
    ("peers", "majority"),
    [
        ([A], 1),
        ([A, B], 2),
        ([A, B, C], 2),
        ([A, B, C, A], 2),
        (["shop:7400"], None),
        (["a:1", "b:1"], 2),
    ],
)
def test_more_than_half_of_the_hosts_found_a_group(
    peers: list[Address], majority: int | None
) -> None:
    """A single name says nothing about how many hosts there are."""
    assert majority == majority_of(peers)


# -- settings --------------------------------------------------------------------------------------


def config(**overrides: object) -> ClusterConfig:
    return ClusterConfig.lan(**{"peers": (A, B, C), "secret": "a shared secret", **overrides})


PLACE = HostIdentity(address=A, bind_host="10.0.0.1", name="host-10.0.0.1-7400", is_listed=True)


@pytest.mark.parametrize("is_listed", [True, False])
def test_a_host_keeps_its_log_under_its_name_and_votes_if_it_is_listed(
    tmp_path: Path, *, is_listed: bool
) -> None:
    host = settings_of_host(config(), replace(PLACE, is_listed=is_listed), tmp_path)

    assert (A, A, is_listed) == (host.bind, host.advertise, host.consistent.votes)
    assert (PLACE.name, str(tmp_path / PLACE.name)) == (host.name, host.data_dir)
    assert 2 == host.consistent.expected_size


def test_a_configured_size_stays(tmp_path: Path) -> None:
    chosen = config(consistent=ConsistentConfig(expected_size=5))

    assert 5 == settings_of_host(chosen, PLACE, tmp_path).consistent.expected_size


async def test_where_ports_are_published_the_advertised_address_is_the_hosts(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A container has another address than its host, so that it listens at all of its own."""
    monkeypatch.setattr(hosts, "is_own", lambda host: False)
    published = config(advertise=A, port_range="7401-7410")

    place = await place_of(published)
    assert place is not None
    host = settings_of_host(published, place, tmp_path)

    assert place.is_listed
    assert ("0.0.0.0:7400", A) == (host.bind, host.advertise)


async def test_a_host_on_loopback_listens_where_it_is_reached() -> None:
    """Several hosts can be tried on one machine: 127.0.0.1, 127.0.0.2, …"""
    place = await place_of(
        config(peers=("127.0.0.1:7400", "127.0.0.2:7400"), advertise="127.0.0.2:7400")
    )

    assert place is not None
    assert ("127.0.0.2:7400", "127.0.0.2") == (place.address, place.bind_host)


@pytest.mark.parametrize("advertise", [None, "127.0.0.1:7400"])
@pytest.mark.parametrize(
    ("names", "size", "expected"),
    [("a b", 3, "a.test"), ("a", 1, "a.test"), ("a", 3, LOOPBACK), ("both", 3, LOOPBACK)],
)
async def test_a_host_is_named_after_its_entry_unless_others_may_share_it(
    advertise: str | None, names: str, size: int, expected: str
) -> None:
    peers = tuple(f"{name}.test:7400" for name in names.split())
    settings = config(
        peers=peers, advertise=advertise, consistent=ConsistentConfig(expected_size=size)
    )

    with fake_dns(a=[LOOPBACK], b=["127.0.0.2"], both=[LOOPBACK, "127.0.0.2"]):
        place = await place_of(settings)

    assert place is not None
    assert (f"host-{expected}-7400", True) == (place.name, place.is_listed)


@pytest.mark.parametrize(
    ("advertise", "addresses"),
    [("a.test:7400", ["2001:db8::1"]), ("[2001:db8::1]:7400", ["192.0.2.1", "2001:db8::1"])],
)
async def test_a_host_listens_and_is_listed_in_the_family_that_it_advertises(
    advertise: str, addresses: list[str]
) -> None:
    with fake_dns(a=addresses):
        place = await place_of(config(peers=("a.test:7400", B), advertise=advertise))

    assert place is not None
    assert ("::", True) == (place.bind_host, place.is_listed)


async def test_a_malformed_name_in_peers_counts_as_unknown(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """An unset variable leaves such a name: app.$NAMESPACE.svc."""
    place = await place_of(config(peers=("app..svc:7400", "127.0.0.1:7400")))

    assert place is not None
    assert "127.0.0.1:7400" == place.address
    assert "siblings.unknown_peer host=app..svc" in caplog.text


async def test_processes_of_one_host_need_no_place() -> None:
    assert await place_of(ClusterConfig.local()) is None


# -- the system ------------------------------------------------------------------------------------


def test_the_system_says_which_addresses_are_its_own() -> None:
    """192.0.2.1 is for documentation: nobody has it."""
    assert hosts.is_own("127.0.0.1")
    assert hosts.is_own("127.0.0.2") == _can_bind("127.0.0.2")
    assert not hosts.is_own("192.0.2.1")
    assert hosts.is_own("::1") == _can_bind("::1")
    assert "127.0.0.1" == hosts.source_for("127.0.0.1")


def _can_bind(host: str) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
        return True
