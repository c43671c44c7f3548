"""Settings as people type them: each means what its author meant, or is refused with its cause."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

import cache
from cache import ConfigError, MapPolicy
from cache.cli.options import target_options
from cache.cli.working import worker
from cache.cluster import ClusterConfig, DnsPeers, EtcdPeers, PeersFile
from cache.durable import App, AppConfig
from cache.values.durations import parse_rate

PAGES = "cluster://siblings/shop/pages"
MEMBER = "cluster://127.0.0.1:0/shop"
SECRET = "correct horse"

wrapped = pytest.mark.parametrize("wrap", [" {} ", "{}\n", "{}\r\n", "\ufeff{}", "{}\xa0"])


@wrapped
@pytest.mark.parametrize("url", [PAGES, f"{PAGES}/", f"{PAGES}/?ttl=5m", f"{PAGES} ? ttl = 5m &"])
def test_blanks_and_a_final_slash_name_the_same_map(url, wrap):
    opened = cache.open(wrap.format(url))

    assert (opened.config, opened.name) == (cache.open(PAGES).config, "pages")


@wrapped
def test_a_secret_is_the_same_from_every_source(wrap, tmp_path, monkeypatch):
    typed = wrap.format(SECRET)
    (tmp_path / "secret").write_text(typed, "utf-8")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("MOUNTED", typed)

    assert cache.open(f"{MEMBER}?secret_file=~/secret").config.secret == SECRET
    assert cache.open(f"{MEMBER}?secret_env=MOUNTED").config.secret == SECRET
    assert cache.open(f"{MEMBER}?secret_env=MOUNTED, MOUNTED").config.secret == (SECRET, SECRET)
    assert cache.open(MEMBER, secret=typed).config.secret == SECRET
    assert ClusterConfig(secret=[typed, typed]).secret == (SECRET, SECRET)


@wrapped
async def test_an_address_is_the_same_from_every_source(wrap, tmp_path):
    typed, meant = wrap.format("127.0.0.1:7400/"), ("127.0.0.1:7400",)
    (tmp_path / "peers").write_text(typed, "utf-8")

    assert cache.open(f"{MEMBER}?peers={typed}").config.peers == meant
    assert ClusterConfig(peers=[typed]).peers == ClusterConfig(peers=typed).peers == meant
    assert (ClusterConfig(bind=typed).bind,) == meant
    assert tuple(await PeersFile(tmp_path / "peers").find()) == meant


@wrapped
def test_flags_and_their_variables_are_read_like_options(wrap):
    seen = []
    command = click.command()(target_options(lambda **given: seen.append(given["target"])))
    variables = {"CACHE_SECRET": wrap.format(SECRET), "CACHE_AT": wrap.format("127.0.0.1:1/")}
    CliRunner().invoke(command, ["--timeout", "2 min"], env=variables, catch_exceptions=False)

    assert [(one.secret, one.at, one.timeout) for one in seen] == [(SECRET, "127.0.0.1:1", 120)]


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("4096", 4096),
        ("100B", 100),
        ("256M", 256 * 10**6),
        ("48m", 48 * 10**6),
        ("1.5G", 15 * 10**8),
        ("1 GB", 10**9),
        ("64Mi", 64 * 2**20),
        ("64 MiB\n", 64 * 2**20),
        ("1TiB", 2**40),
        ("1_000_000", 10**6),
    ],
)
def test_a_size_is_the_same_in_every_place(text, size):
    flags = worker.make_context("worker", ["shop:app", "--memory-max", f"{size}B"]).params

    assert AppConfig(history_bytes_max=text).history_bytes_max == size
    assert MapPolicy(max_bytes=text).max_bytes == size
    assert (
        cache.open(f"{PAGES}?limits.recent_bytes_max={text}").config.limits.recent_bytes_max == size
    )
    assert flags["memory_max"] == size


@pytest.mark.parametrize("duration", ["30d", "30 days", "2592000", timedelta(days=30)])
def test_settings_take_a_duration_in_any_form(duration):
    assert AppConfig(keep_failed=duration).keep_failed == 30 * 86_400
    assert cache.open(PAGES, dump_lifetime=duration).config.dump_lifetime == 30 * 86_400


@pytest.mark.parametrize(
    ("text", "rate"),
    [
        ("5/10s", (5, 10)),
        ("100/h", (100, 3600)),
        ("100 per hour", (100, 3600)),
        ("60/min", (60, 60)),
        ("1_000 Per Day\n", (1000, 86_400)),
        ("10 / 5 minutes", (10, 300)),
    ],
)
def test_rates(text, rate):
    assert parse_rate(text) == rate


@pytest.mark.parametrize("text", ["5", "5/10", "0/s", "5/0s", "1.5/s", "5/M", "5/month", "1/s;9/h"])
def test_an_unclear_rate_is_refused(text):
    with pytest.raises(ConfigError, match="a positive number and a period"):
        parse_rate(text)


def test_a_tilde_is_the_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    config = cache.open(f"{PAGES}?data_dir=~/jobs&directory=~/run&dump_dir=None").config

    assert (config.data_dir, config.dump_dir) == (str(tmp_path / "jobs"), None)
    assert config.discovery.directory == str(tmp_path / "run")
    assert ClusterConfig(data_dir=Path("~/jobs")).data_dir == config.data_dir


def test_work_in_a_folder_named_tilde_is_not_abandoned(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "~" / "jobs").mkdir(parents=True)

    with pytest.raises(ConfigError, match="a folder here has that name"):
        App(f"{PAGES}?data_dir=~/jobs")
    assert ClusterConfig(data_dir="./~/jobs").data_dir == str(tmp_path / "~" / "jobs")


@wrapped
async def test_an_app_takes_the_same_urls(wrap):
    app = App(wrap.format("local:///"))

    @app.task
    async def answer() -> int:
        return 42

    async with app:
        assert await (await answer.submit()).result() == 42


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        (f"{PAGES}&ttl=30s", "question mark"),
        (f"{PAGES}/ttl=30s", "question mark"),
        (f"{PAGES}?data_dir=/srv/jobs?ttl=30s", "with & between"),
        (f"{PAGES}?data_dir=/srv/jobs;ttl=30s", "with & between"),
        (f"{PAGES}?data_dir=$HOME/jobs", "expanded"),
        (f"{PAGES}?data_dir='/srv/jobs'", "quotes"),
        (f"{PAGES}?data_dir=~no-such-user/jobs", "home folder is unknown"),
        (f"{PAGES}?secret=${{CACHE_SECRET}}", "expanded"),
        (f"{PAGES}?secret=horse+battery", "%2B"),
        (f"{PAGES}-${{STAGE}}", "expanded"),
        (f"{PAGES}\nold", "line break"),
        (f"{PAGES}?ttl=1M", "ambiguous"),
        ("local://?max_bytes=512", "512MiB or 512B"),
        ("local://?max_bytes=1,5G", "a size such as"),
        ("local://?max_bytes=5 minutes", "a size such as"),
        ("client://cache one:7400/shop", "no space"),
        ("client://127.0.0.1:1 127.0.0.1:2/shop", "no space"),
        ("client://127.0.1:7400/shop", "four numbers"),
        (f"{MEMBER}?peers=127.0.0.1:1 127.0.0.1:2", "commas"),
        (f"{MEMBER}?peers=127.0.0.010:1", "leading zeros"),
        (f"{MEMBER}?peers=http://127.0.0.1:1", "leave out the scheme"),
    ],
)
def test_a_slip_is_refused_with_its_cause(url, cause):
    with pytest.raises(ConfigError, match=cause) as refusal:
        cache.open(url)

    assert "horse" not in str(refusal.value)


def test_a_discovery_refuses_a_host_with_a_space():
    with pytest.raises(ConfigError, match="without a space"):
        DnsPeers("cache one", 7400)
    with pytest.raises(ConfigError, match="HOST:PORT"):
        EtcdPeers(endpoints=["http://etcd one:2379"])


def test_blanks_around_a_url_name_the_same_shared_cache():
    with cache.SyncCache.shared("local://?max_entries=81") as shared:
        assert cache.SyncCache.shared(" local://?max_entries=81\n") is shared


def test_an_escape_keeps_any_character_in_a_name():
    assert cache.open(f"{PAGES}%26a%3Db%20").name == "pages&a=b "
