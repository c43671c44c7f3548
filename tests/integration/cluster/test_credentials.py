"""A cluster refuses other users, and members whose clocks are wrong."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from cache import ConfigError, JoinRefusedError
from cache.cluster import ClusterClient, ClusterConfig, Node
from cache.cluster.net.credentials import Credentials, user_secret, user_token
from cache.cluster.net.system import system_environment
from cache.runtime.clock import SystemClock
from cache.runtime.system import machine
from cache.testing import TestCluster, cluster_test


@pytest.fixture
def become(tmp_path, monkeypatch):
    """Return a function that gives this process the private secret of a user, and returns its path."""

    def switch(user):
        (tmp_path / user).mkdir(exist_ok=True)
        monkeypatch.setattr(machine, "SHARED_MEMORY", tmp_path / user)
        return tmp_path / user / f"cachegrid-{os.geteuid()}" / "secret"

    return switch


def member(*peers, environment=None, **settings):
    config = ClusterConfig.local(partition_count=8, peers=peers, **settings)
    return Node(config, environment=environment)


async def test_only_the_same_user_gets_in_by_default(become):
    become("ada")
    async with member() as first, member(first.address) as second:
        await second.map("users").set("key", 1)

        become("bob")
        for stranger in (
            member(first.address),
            member(first.address, allow_insecure_bind=True),
            ClusterClient([first.address]),
        ):
            with pytest.raises(JoinRefusedError, match="secret differs"):
                await stranger.start()

        become("ada")
        async with ClusterClient([first.address]) as client:
            assert 1 == await client.map("users").get("key")
        assert 2 == len(first.members())


async def test_a_member_that_is_open_by_name_admits_other_users_and_its_own_clients(become):
    become("ada")
    async with member(allow_insecure_bind=True) as first:
        async with ClusterClient([first.address]) as client:
            await client.map("users").set("key", 1)
        with pytest.raises(JoinRefusedError, match="secret differs"):
            await member(first.address).start()

        become("bob")
        async with member(first.address, allow_insecure_bind=True) as second:
            assert 1 == await second.map("users").get("key")


def test_a_client_offers_the_private_secret_only_on_loopback(become):
    become("ada")
    secret_for = Credentials(ClusterConfig.local()).of_client

    assert {user_secret()} == set(map(secret_for, ["127.0.0.1:1", "[::1]:1", "localhost:1"]))
    assert secret_for("192.0.2.1:1") is None


def test_all_processes_of_a_user_get_one_private_secret(become, monkeypatch, tmp_path):
    path = become("ada")
    with ThreadPoolExecutor(8) as pool:
        (secret,) = set(pool.map(lambda _: user_secret(), range(32)))
    for name in ("TMPDIR", "HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path))

    assert secret == user_secret() == path.read_text()
    assert [path] == list(path.parent.iterdir())
    assert 0o600 == stat.S_IMODE(path.stat().st_mode)
    assert user_token() not in secret


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (lambda path: path.chmod(0o644), "open to others"),
        (lambda path: path.parent.chmod(0o777), "open to others"),
        (lambda path: path.write_text(""), "is empty"),
    ],
)
async def test_a_secret_that_others_could_know_is_not_used(become, spoil, cause):
    path = become("ada")
    user_secret()
    spoil(path)

    with pytest.raises(ConfigError, match=f"{cause}.*set `secret`"):
        await member().start()
    async with member(secret="a given secret") as node:
        assert 1 == len(node.members())


@cluster_test("simulated", size=2)
async def test_a_simulated_cluster_reads_no_secret(cluster: TestCluster):
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr("cache.cluster.net.credentials.user_secret")
        await cluster.add_member()

    await cluster.wait_for_convergence()
    assert 3 == len(await cluster.member(0).members())


def test_a_redis_port_beside_a_secret_needs_a_password_or_none():
    settings = {"secret": "a given secret", "resp_bind": "127.0.0.1:0"}

    with pytest.raises(ConfigError, match="resp_password=none"):
        ClusterConfig.local(**settings)
    with pytest.raises(ConfigError, match="other hosts can reach"):
        ClusterConfig.local(resp_bind="0.0.0.0:0", resp_password="none")
    assert ClusterConfig.local(**settings, resp_password="none").required_resp_password is None
    assert ClusterConfig.local(**settings, resp_password="a password").required_resp_password


class FastClock(SystemClock):
    def wall(self):
        return super().wall() + 300


async def test_a_member_with_a_wrong_clock_is_refused_and_the_cluster_goes_on(caplog):
    fast = replace(system_environment(), clock=FastClock())
    async with member() as first, member(first.address) as second:
        with pytest.raises(JoinRefusedError, match=r"clock differs: 300 s ahead .* NTP"):
            await member(first.address, environment=fast).start()

        async with ClusterClient([first.address], environment=fast) as client:
            await client.map("users").set("key", 1)
        assert 1 == await second.map("users").get("key")
        assert 2 == len(first.members())
    for side in ("by=us", "by=peer"):
        assert any(side in line and "NTP" in line for line in caplog.messages)
