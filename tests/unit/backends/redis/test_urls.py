"""URLs of caches on servers, and the errors for invalid ones."""

from __future__ import annotations

import sys

import pytest

import cache
from cache.backends.redis.target import RedisTarget, ServerAddress
from cache.errors import ConfigError

SECRET = "correct horse battery"


def target_of(url: str) -> RedisTarget:
    return cache.open(url)._opening.target


@pytest.mark.parametrize(
    ("url", "places", "login"),
    [
        ("redis://h", [ServerAddress("h", 6379)], {}),
        ("redis://[::1]:7/3?prefix=p", [ServerAddress("::1", 7)], {"db": 3}),
        ("valkey://h:7?db=2", [ServerAddress("h", 7)], {"db": 2}),
        ("redis+unix:///tmp/a%20b.sock", [ServerAddress("/tmp/a b.sock", None)], {}),
        ("redis+cluster://a:1,b", [ServerAddress("a", 1), ServerAddress("b", 6379)], {}),
        (
            "redis+sentinel://a:1,b/main/2",
            [ServerAddress("a", 1), ServerAddress("b", 26379)],
            {"db": 2},
        ),
        (f"valkey+sentinel://a/main?sentinel_secret={SECRET}", [ServerAddress("a", 26379)], {}),
        (f"redis://h?secret={SECRET}", [ServerAddress("h", 6379)], {"password": SECRET}),
        (
            f"redis://h?secret={SECRET}&username=u",
            [ServerAddress("h", 6379)],
            {"username": "u", "password": SECRET},
        ),
    ],
)
def test_a_url_says_where_servers_are(
    url: str, places: list[ServerAddress], login: dict[str, object]
) -> None:
    """Nothing is started, and no secret is shown."""
    target = target_of(url)

    assert places == list(target.places)
    assert login == {name: value for name, value in target.login.items() if value}
    assert target.is_cluster is ("cluster" in url)
    assert SECRET not in f"{cache.open(url)!r} {target!r}"


def test_tls_is_a_matter_of_the_scheme() -> None:
    """Also for clusters; certificates are checked unless said otherwise."""
    for url in ("rediss://h", "valkeys://h", "rediss+cluster://h", "rediss+sentinel://h/main"):
        assert {"ssl_check_hostname": True} == target_of(url).tls
    assert target_of("redis://h").tls is None


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("redis://h?prefx=a", "did you mean 'prefix'"),
        ("redis://h/users", "the path is the number of a database"),
        ("redis://h/1?db=2", "set the same thing"),
        ("redis://a,b", r"several are redis\+cluster://"),
        ("redis+cluster://a/1", "a cluster has one database"),
        ("redis+cluster://a?db=1", "no option 'db'"),
        ("redis+cluster://a:1,b:x", "port is not a number"),
        ("redis+cluster://a?prefix={a}", "braces"),
        ("redis+sentinel://a", "needs the name"),
        ("redis+sentinel://a/main/shop", "a/main/0.prefix=shop"),
        ("redis+sentinel://a/main?sentinel_username=u", "sentinel_secret_env"),
        ("redis://h?sentinel_secret_env=X", "no option"),
        ("redis://a..b", "host name"),
        ("redis://", "needs a host"),
        ("redis+unix://h/p", "write redis"),
        ("redis://u:p@h", "secret_env"),
        ("redis://h?username=u", "needs a secret"),
        ("redis://h?ttl=soon", "ttl='soon'"),
        ("redis://h?operation_timeout=0", "above 0"),
        ("redis://h?connections_max=0", "connections_max=0"),
        ("redis://h?in_flight_max=-1", "in_flight_max=-1"),
        ("redis://h?tls.ca=x", "no option 'tls.ca'"),
        ("rediss://h?tls.ca=/no/such/file", "cannot be read"),
        ("rdis://h", "did you mean 'redis'"),
    ],
)
def test_a_bad_url_is_told_what_there_is(url: str, said: str) -> None:
    """When it is opened, not with the first call."""
    with pytest.raises(ConfigError, match=said):
        cache.open(url)


def test_without_the_extra_its_name_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is no dependency of the package."""
    monkeypatch.setitem(sys.modules, "redis", None)

    with pytest.raises(ConfigError, match=r"cachegrid\[redis\]"):
        cache.open("redis://h")
