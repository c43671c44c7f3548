"""The files of a store may be removed, damaged, foreign, on a full disk, or from another boot."""

import ctypes
import os
import random
import shutil
import stat
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from cache import ConfigError, OverloadedError, SyncCache
from cache.runtime.system import machine
from cache.store import addresses
from tests.integration.host.workers import until

OLD = {f"key{number}": f"old {number}" * 20 for number in range(2000)}
NEW = dict.fromkeys(OLD, "new")


def test_only_the_user_can_read_them(url, folder):
    with SyncCache.open(url) as shop:
        shop.set_many({**OLD, "page": bytes(100_000)})
        modes = {stat.S_IMODE(path.stat().st_mode) & 0o077 for path in folder.rglob("*")}

    assert {0} == modes


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_the_folder_of_another_user_is_refused(url, folder):
    os.chown(folder, 12345, 12345)

    with pytest.raises(ConfigError, match="12345"):
        SyncCache.open(url).get("key")
    assert [] == list(folder.iterdir())


def test_the_store_of_a_newer_release_is_refused_and_kept(url, folder):
    with SyncCache.open(url) as shop:
        shop.set("key", 1)
    (header,) = folder.glob("*/header")
    header.write_bytes(newer := header.read_bytes().replace(b"store 3\n", b"store 4\n", 1))

    with pytest.raises(ConfigError, match="another release"):
        SyncCache.open(url).get("key")
    assert newer == header.read_bytes()


@pytest.mark.parametrize(
    "pattern",
    ["*", "*/header", "*/life-*", "*/*/seats", "*/*/3.1", "**/*.sqlite", "**/*-wal", "**/*-shm"],
)
def test_processes_agree_again_after_files_were_removed(start, folder, pattern):
    earlier = start()
    earlier.set_many(OLD)
    assert OLD == earlier.get_many(list(OLD))

    for path in list(folder.glob(pattern)):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    later = start()
    later.set_many(NEW)

    assert set(earlier.get_many(list(OLD)).values()) <= {"new"}
    later.set_many(NEW)
    assert NEW == earlier.get_many(list(OLD))
    earlier.delete_many(list(OLD))
    assert {} == later.get_many(list(OLD))


def write_each(shop, items):
    for key, value in items.items():
        shop.set(key, value)


def overwrite_the_start(path, chance):
    with path.open("r+b") as file:
        file.write(chance.randbytes(200))


def cut_in_half(path, _):
    os.truncate(path, path.stat().st_size // 2)


def empty(path, _):
    os.truncate(path, 0)


def remove(path, _):
    path.unlink()


@pytest.mark.parametrize("damage", [overwrite_the_start, cut_in_half, empty, remove])
@pytest.mark.parametrize("name", ["header", "*.sqlite", "*-wal", "*-shm"])
def test_a_damaged_file_gives_misses_and_no_old_value(start, url, folder, damage, name):
    worker, chance = start(), random.Random(1)
    for _ in range(2):  # The old values pass from the logs into the files.
        worker.run(write_each, {key: OLD[key] + str(chance.random()) for key in OLD})
    worker.set_many(NEW)
    worker.kill()

    for path in list(folder.rglob(name)):
        damage(path, chance)

    with SyncCache.open(url) as shop:
        assert set(shop.get_many(OLD).values()) <= {"new"}
        shop.set_many(OLD)
        assert OLD == shop.get_many(OLD)


@pytest.mark.parametrize("damage", [overwrite_the_start, cut_in_half, remove])
def test_a_damaged_large_value_is_a_miss(url, folder, damage):
    with SyncCache.open(url) as shop:
        shop.set("page", bytes(100_000))
        (path,) = folder.rglob("large/*")
        damage(path, random.Random(1))

        assert shop.get("page") is None
        shop.set("page", b"new" * 100_000)
        assert b"new" * 100_000 == shop.get("page")


def mount_small_disk(_, folder):
    """Give this process alone a file system of 24 MiB. Return False if that is not allowed."""
    library, user, group = ctypes.CDLL(None), os.geteuid(), os.getegid()
    if library.unshare(0x20000 | (0x10000000 if user else 0)):  # CLONE_NEWNS, CLONE_NEWUSER
        return False
    if user:
        maps = {"setgroups": "deny", "uid_map": f"{user} {user} 1", "gid_map": f"{group} {group} 1"}
        for name, text in maps.items():
            Path("/proc/self", name).write_text(text)
    return not (
        library.mount(None, b"/", None, 0x44000, None)  # MS_REC | MS_PRIVATE
        or library.mount(b"test", bytes(folder), b"tmpfs", 0, b"size=24m,mode=700")
    )


@pytest.fixture
def cramped(start, folder):
    """A worker whose store is on a small disk."""
    worker = start()
    if not worker.run(mount_small_disk, folder):
        pytest.skip("this user cannot mount a tmpfs")
    return worker


def fill_the_disk(_, folder):
    with (folder / "other").open("wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))


def free_the_disk(_, folder):
    (folder / "other").unlink()


def write_pages(shop, count, size=10_000):
    for number in range(count):
        shop.set(f"page{number}", bytes(size))


def test_the_default_limit_fits_the_disk(cramped):
    cramped.run(write_pages, 3000)

    assert 500 < cramped.size() < 2000
    assert bytes(10_000) == cramped.get("page2999")


@pytest.mark.parametrize("size", [10_000, 100_000])
def test_a_full_disk_refuses_writes_and_takes_deletes(cramped, folder, size):
    cramped.set_many(OLD)
    cramped.run(fill_the_disk, folder)

    with pytest.raises(OverloadedError, match="is full"):
        cramped.run(write_pages, 6000, size)
    assert OLD == cramped.get_many(list(OLD))
    for key in list(OLD)[:100]:
        cramped.delete(key)
        assert cramped.get(key) is None
    cramped.clear()
    assert {} == cramped.get_many(list(OLD))

    cramped.run(free_the_disk, folder)
    # The limit follows the free space once a second, and until then the writes may evict.
    until(lambda: cramped.set_many(NEW) or NEW == cramped.get_many(list(OLD)))


def hold_locks(shop):
    shop.held = [shop.lock(f"payout{number}", lease=600) for number in range(32)]
    for lock in shop.held:
        lock.acquire()


def release_locks(shop):
    return [lock.release() for lock in shop.held]


def delete_beside_a_program_that_takes_all_space(shop, keys, folder):
    with (folder / "other").open("ab", buffering=0) as file:
        for key in keys:
            with suppress(OSError):
                while True:
                    file.write(bytes(4096))
            assert shop.delete(key)
            with suppress(OverloadedError):
                shop.set("attempt", bytes(3000))


def test_deletes_on_a_full_disk_leave_the_other_entries_and_the_locks(cramped, folder):
    cramped.set_many(OLD)
    cramped.run(write_pages, 200)
    cramped.run(hold_locks)
    gone, kept = list(OLD)[:500], list(OLD)[500:]

    cramped.run(delete_beside_a_program_that_takes_all_space, gone, folder)

    assert kept == list(cramped.get_many(list(OLD)))
    assert [True] * 32 == cramped.run(release_locks)


def fill_a_hash(shop):
    shop.hash("votes").set_many({number: bytes(200) for number in range(6000)})
    for number in range(2000):
        shop.set(f"tagged{number}", bytes(300), tags=["old"])


def test_large_removals_on_a_full_disk_leave_the_reserve(cramped, folder):
    cramped.run(fill_a_hash)
    cramped.set_many(OLD)
    cramped.run(hold_locks)
    cramped.run(fill_the_disk, folder)

    assert (True, 2000) == (cramped.delete("votes"), cramped.invalidate_tags("old"))
    cramped.run(delete_beside_a_program_that_takes_all_space, list(OLD)[:200], folder)

    assert [True] * 32 == cramped.run(release_locks)


def test_without_a_boot_id_a_clock_that_is_set_in_use_is_no_reboot(url, monkeypatch):
    monkeypatch.setattr(machine, "boot_id", str)
    wall = time.time
    for step, expected in ((3600, 1), (7200, None)):  # The second comes while nothing runs.
        with SyncCache.open(url) as shop:
            shop.set("key", 1)
            monkeypatch.setattr(time, "time", lambda: wall() + 3600)
        monkeypatch.setattr(time, "time", lambda step=step: wall() + step)
        with SyncCache.open(url) as shop:
            assert expected == shop.get("key")


def test_a_store_cannot_begin_on_a_full_disk(cramped, folder):
    cramped.run(fill_the_disk, folder)

    with pytest.raises(OverloadedError, match="is full"):
        cramped.set("key", 1)
    cramped.run(free_the_disk, folder)
    assert cramped.set("key", 1)


@pytest.mark.parametrize(
    ("is_kept", "is_closed", "expected"), [(True, True, OLD), (True, False, {}), (False, True, {})]
)
def test_only_a_closed_store_in_a_data_dir_outlasts_a_reboot(
    start, url, tmp_path, monkeypatch, is_kept, is_closed, expected
):
    query = f"&data_dir={tmp_path}/data" * is_kept
    worker = start(query)
    worker.set_many(OLD, ttl=600)
    if is_closed:
        worker.close()
    worker.kill()

    monkeypatch.setattr(machine, "boot_id", lambda: "the next boot")

    with SyncCache.open(url + query) as shop:
        assert expected == shop.get_many(OLD)
        assert all(500 < shop.ttl(key) <= 600 for key in list(expected)[:5])


def test_a_script_without_the_data_dir_finds_the_store_of_the_workers(start, tmp_path):
    worker = start(f"&data_dir={tmp_path}/data")
    worker.set("key", 1)

    assert start().delete("key")
    assert worker.get("key") is None


def test_a_store_that_nobody_has_opened_for_its_lifetime_is_gone(url):
    with SyncCache.open(f"{url}&dump_lifetime=1s") as shop:
        shop.set("key", 1)
    time.sleep(1.1)

    with SyncCache.open(url) as shop:
        assert shop.get("key") is None


def test_the_lifetime_begins_when_an_idle_process_exits(url):
    url += "&dump_lifetime=2s"
    script = f"import cache, time; shop = cache.SyncCache.open({url!r}); shop.set('key', 1); time.sleep(2)"
    subprocess.run([sys.executable, "-c", script], check=True)

    with SyncCache.open(url) as shop:
        assert 1 == shop.get("key")


def test_a_script_adopts_the_lifetime_of_the_workers(start, url):
    worker, script = start("&dump_lifetime=1s"), start()
    for process in (worker, script):
        process.set("key", 1)
    for process in (worker, script):
        process.kill()
    time.sleep(1.1)

    assert start().get("key") is None


def list_files(_, folder):
    return [path for path in folder.rglob("*") if path.is_file()]


def test_without_a_lifetime_the_store_ends_with_its_last_process(start, folder):
    worker = start("&dump_lifetime=none")
    if not worker.run(mount_small_disk, folder):
        pytest.skip("this user cannot mount a tmpfs")
    worker.set("secret", 1)
    assert worker.run(list_files, folder)

    worker.close()

    assert [] == worker.run(list_files, folder)


def test_without_a_lifetime_a_disk_is_refused(url, folder):
    if machine.is_in_memory(folder):
        pytest.skip("the temporary folder is in memory")

    with pytest.raises(ConfigError, match="tmpfs"):
        SyncCache.open(f"{url}&dump_lifetime=none").set("secret", 1)


def test_versions_rise_after_a_store_was_dropped(url, folder):
    with SyncCache.open(url) as shop:
        with shop.lock("ranking") as first:
            pass
        shop.set("key", 1)
        shutil.rmtree(next(folder.iterdir()))
        until(lambda: shop.get("key") is None)
        with shop.lock("ranking") as second:
            assert first < second


def test_a_removal_of_the_folder_is_logged(url, folder, caplog):
    with SyncCache.open(url) as shop:
        shop.set("key", 1)
        shutil.rmtree(next(folder.iterdir()))
        until(lambda: shop.get("key") is None)

    assert "store.dropped" in caplog.text


@pytest.mark.skipif(shutil.which("systemd-tmpfiles") is None, reason="no systemd-tmpfiles on PATH")
def test_the_cleaner_of_old_files_spares_a_store_in_use(url, folder, tmp_path_factory):
    rules = tmp_path_factory.mktemp("rules") / "tmp.conf"
    rules.write_text(f"d {folder.parent} - - - 0\n")  # Every file is old.
    (unused := folder.with_name("unused")).touch()
    with SyncCache.open(url) as shop:
        shop.set("key", 1)
        files = set(folder.rglob("*"))

        subprocess.run(["systemd-tmpfiles", "--clean", rules], check=True)

        assert (files, 1, False) == (set(folder.rglob("*")), shop.get("key"), unused.exists())


def test_keys_with_equal_hashes_stay_apart(url, monkeypatch):
    monkeypatch.setattr(addresses, "xxh3_64_intdigest", lambda *_: 1 << 50)
    values = {f"key{number}": number for number in range(8)}

    with SyncCache.open(f"{url.replace('/shop?', '/shop/colliding?')}") as shop:
        for key, value in values.items():
            shop.set(key, value)
        assert values == shop.get_many(values)
        assert shop.delete("key0")
        shop.set("key5", 50)
        assert 7 == shop.incr("key6")

        assert {**values, "key0": None, "key5": 50, "key6": 7} == {
            key: shop.get(key) for key in values
        }
        assert 7 == shop.size()
