"""The reader of the dumps of 039c8336, against that release's own files and against altered ones."""

from __future__ import annotations

import math
import subprocess
import sys
import time
import tracemalloc
from base64 import urlsafe_b64encode
from pathlib import Path
from typing import Any, TypeVar

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from cache.features.imports.items import (
    StoredEntry,
    StoredIndexes,
    StoredLock,
    StoredTopic,
    StoredWrite,
)
from cache.runtime.clock import SystemClock
from cache.upgrades.dumps import records
from cache.upgrades.dumps.merging import last_version, read_dumps
from cache.upgrades.dumps.positions import parse_position
from cache.values.codec import decode_key, decode_value, encode_key, encode_value
from tests.integration.releases.application import CENTURY, NUMBER_COUNT, VALUES
from tests.integration.releases.fixtures import FIRST_LINE, framed, records_of, set_age, unpack

T = TypeVar("T")

DAY = 86_400
LOADED = 1 << 62


class Host:
    """The dumps of three workers that stopped a minute ago, and one of the run before."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.facts = unpack("039c8336/one_host", folder)
        set_age(folder, 60)
        self.dumps = sorted(folder.glob("run/*/*.dump"))
        self.earlier = sorted(folder.glob("earlier/*.dump"))

    def read(self, kind: type[T]) -> list[T]:
        return [one for one in read_dumps(self.dumps, DAY) if isinstance(one, kind)]


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def values_in(paths: list[Path], name: str = "shop", **options: Any) -> dict[Any, Any]:
    entries = [one for one in read_dumps(paths, DAY, **options) if isinstance(one, StoredEntry)]
    return {decode_key(one.key): decode_value(one.value) for one in entries if one.map == name}


def events(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message.split()[0] for message in caplog.messages]


def block(
    key: str, value: object, version: int, *, origin: int = 5, ttl: float = -1.0, name: str = "shop"
) -> list[Any]:
    """Return a block with one row. A value of bytes stays as it is, and None is a tombstone."""
    encoded = value if value is None or isinstance(value, bytes) else encode_value(value)
    return [2, 0, [name], [1], [encode_key(key)], [encoded], [version], [origin], [ttl], []]


def dump(path: Path, *body: list[Any], age: float = 0.0, **fields: Any) -> Path:
    wall = time.time() - age
    header = {
        "tag": 1,
        "cluster": "cache",
        "partition_count": 7,
        "boot": "",
        "monotonic": 0.0,
        "wall": wall,
        "remembered": math.inf,
        "owned": [],
        "others": [],
        "awaited": {},
        "footprint": [],
        "version": 0,
        "runs": [],
        "agreed": wall,
        "may_be_outlived": False,
        "has_majority": False,
        "span": None,
        "stalled_seconds": 0.0,
        **fields,
    }
    path.write_bytes(FIRST_LINE + b"".join(map(framed, [[*header.values()], *body, [3, []]])))
    return path


# -- what the release wrote ----------------------------------------------------------------------


def test_each_entry_comes_once_although_it_has_a_backup(
    host: Host, caplog: pytest.LogCaptureFixture
) -> None:
    entries = [one for one in host.read(StoredEntry) if one.map == "shop"]
    values = values_in(host.dumps)

    assert len(VALUES) + NUMBER_COUNT + 5 == len(entries) == len(values)
    assert VALUES == {key: values[key] for key in VALUES}
    assert [] == events(caplog)


def test_an_entry_has_its_tags_apart_and_the_time_that_is_left(host: Host) -> None:
    entries = {one.key: one for one in host.read(StoredEntry) if one.map == "shop"}
    tagged, plain = entries[b"stagged"], entries[b"stext"]

    assert (encode_value("red and round"), ("red", "round")) == (tagged.value, tagged.tags)
    assert CENTURY - 180 < tagged.ttl < CENTURY - 60
    assert ((), math.inf) == (plain.tags, plain.ttl)
    assert 1_705_000_000 < (plain.version >> 16) / 1000 < 1_705_000_060


@pytest.mark.parametrize("order", [1, -1])
def test_an_earlier_dump_brings_nothing_back(host: Host, order: int) -> None:
    both = [*host.earlier, *host.dumps][::order]

    assert dict.fromkeys(["overwritten", "deleted", "expired"], "old") == values_in(host.earlier)
    assert {"evicted": "old"} == values_in(host.earlier, "small")
    assert values_in(host.dumps) == values_in(both)
    assert values_in(host.dumps, "small") == values_in(both, "small") != {}


def test_writes_that_wait_have_the_versions_that_the_database_saw(host: Host) -> None:
    behind, through = host.facts["behind"], host.facts["through"]
    deleted, queued, unfinished = sorted(host.read(StoredWrite), key=lambda one: one.key)
    three, four = encode_value({"total": 3}), encode_value({"total": 4})

    assert StoredWrite("behind", b"sdeleted", None, behind["deleted"], True, math.inf) == deleted
    assert queued == StoredWrite(
        "behind", b"squeued", three, behind["queued"], True, math.inf, ("red",)
    )
    assert unfinished == StoredWrite(
        "through", b"sunfinished", four, through["unfinished"], False, unfinished.ttl, ("red",)
    )
    assert CENTURY - 180 < unfinished.ttl < CENTURY - 60


def test_an_unfinished_write_ends_after_two_minutes_but_a_queued_one_stays(host: Host) -> None:
    set_age(host.folder, 121)

    assert [True, True] == [one.is_applied for one in host.read(StoredWrite)]


def test_only_the_held_lock_comes(host: Host) -> None:
    [lock] = host.read(StoredLock)

    assert ("users", b"sheld", host.facts["token"]) == (lock.map, lock.key, lock.token)
    assert DAY < lock.ttl + 180 < DAY + 240


def test_indexes_come_by_map(host: Host) -> None:
    assert [StoredIndexes("users", {"age": "age", "city": "home.city"})] == host.read(StoredIndexes)


def test_a_position_separates_the_read_messages_from_the_others(host: Host) -> None:
    [orders] = [one for one in host.read(StoredTopic) if one.name == "orders"]

    for read_count, position in enumerate(["", *host.facts["positions"]]):
        cursor = parse_position(position)
        assert cursor is not None
        unread = [value for place, value in orders.messages if place[2] > cursor.get(place[:2], 0)]
        assert [{"order": n} for n in range(read_count, 6)] == list(map(decode_value, unread))


def test_a_full_topic_has_floors_for_the_overwritten_messages(host: Host) -> None:
    [recent] = [one for one in host.read(StoredTopic) if one.name == "recent"]

    assert [4, 5] == [decode_value(value) for _, value in recent.messages]
    assert [3, 1] == [floor for _, floor in sorted(recent.floors.items())]


def test_the_last_version_covers_all_rows(host: Host) -> None:
    blocks = [one for path in host.dumps for one in records_of(path) if one[0] == 2]

    assert last_version(host.dumps) >= max(version for one in blocks for version in one[6])
    assert 0 == last_version([host.folder / "absent.dump"])


def test_reading_changes_no_file(host: Host) -> None:
    before = [path.read_bytes() for path in host.dumps]

    assert list(read_dumps(host.dumps, DAY))
    assert [] == list(read_dumps(host.dumps, 1))
    assert before == [path.read_bytes() for path in host.dumps]


# -- damage --------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_cut", [True, False])
def test_a_damaged_dump_gives_the_part_before_the_damage(
    is_cut: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = dump(tmp_path / "a.dump", block("a", 1, 1), block("b", 2, 1))
    data = path.read_bytes()
    second = data.index(framed(block("b", 2, 1)))
    end = second + len(framed(block("b", 2, 1)))

    for place in range(len(FIRST_LINE), len(data)):
        flipped = data[:place] + bytes([data[place] ^ 0x40]) + data[place + 1 :]
        path.write_bytes(data[:place] if is_cut else flipped)
        caplog.clear()

        assert ["a", "b"][: (place >= second) + (place >= end)] == list(values_in([path]))
        assert ["dumps.torn"] == events(caplog)


def test_backups_replace_a_torn_dump(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    whole = values_in(host.dumps)
    host.dumps[0].write_bytes(host.dumps[0].read_bytes()[:20_000])

    assert whole == values_in(host.dumps)
    assert ["dumps.torn"] == events(caplog)


def test_a_file_that_is_no_dump_is_ignored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "a.dump").write_bytes(b"cachegrid dump 2\n")

    assert {} == values_in([tmp_path / "a.dump", tmp_path / "absent.dump"])
    assert ["dumps.ignored"] * 2 == events(caplog)


@pytest.mark.parametrize("name", ["shop", "\0intents:shop", "\0indexes", "\0topic:news"])
def test_a_damaged_row_costs_no_other(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = dump(tmp_path / "a.dump", block("bad", b"\x02\xff", 1, name=name), block("good", 1, 1))

    assert [b"sgood"] == [getattr(one, "key", None) for one in read_dumps([path], DAY)]
    assert ["dumps.damaged_row"] == events(caplog)


def test_a_version_from_a_far_future_is_corrupt(tmp_path: Path) -> None:
    path = dump(tmp_path / "a.dump", block("a", 1, 1), block("a", 2, 2**62), version=2**62)

    assert {"a": 1} == values_in([path])
    assert 0 == last_version([path])


# -- merging -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "second", "wanted"),
    [
        (block("a", "old", 1), block("a", "new", 2), {"a": "new"}),
        (block("a", "old", 1), block("a", "new", 1, origin=6), {"a": "new"}),
        (block("a", "old", 1), block("a", None, 2, ttl=0.0), {}),
        (block("a", None, 1), block("a", "new", 2), {"a": "new"}),
        (block("a", "old", 1), block("a", "expired", 2, ttl=5.0), {}),
        (block("a", "same", 1), block("a", None, 1), {}),
        (block("a", "same", 1), block("a", "same", 1, ttl=5.0), {}),
        (block("a", "loaded", 1, origin=LOADED), block("a", "new", 2), {"a": "new"}),
    ],
)
def test_the_highest_version_wins_in_either_order(
    first: list[Any], second: list[Any], wanted: dict[str, str], tmp_path: Path
) -> None:
    paths = [dump(tmp_path / "a.dump", first, age=10), dump(tmp_path / "b.dump", second, age=10)]

    assert wanted == values_in(paths) == values_in(paths[::-1])


def test_a_loaded_value_has_the_version_of_its_load(tmp_path: Path) -> None:
    path = dump(tmp_path / "a.dump", block("a", 1, 0, origin=LOADED | 1234 << 20 | 99))

    assert [StoredEntry("shop", b"sa", b"\x01\x01", (), math.inf, 1234 << 16)] == list(
        read_dumps([path], DAY)
    )


def test_evictions_spare_kept_keys_and_later_versions(tmp_path: Path) -> None:
    kept = [xxh3_64_intdigest(b"skept"), xxh3_64_intdigest(b"sloaded", seed=4)]
    rows = [block(key, 1, 3) for key in ("kept", "loaded", "evicted")] + [block("later", 1, 6)]
    path = dump(tmp_path / "a.dump", [4, 0, ["shop", 5, 0, 1, kept]], *rows)

    assert {"kept", "loaded", "later"} == values_in([path]).keys()


def test_a_later_write_ends_an_unfinished_one(tmp_path: Path) -> None:
    intent = msgpack.packb([encode_value(1), math.inf, []])
    intents = [block(key, intent, 5, ttl=100.0, name="\0intents:shop") for key in "ab"]
    path = dump(tmp_path / "a.dump", *intents, block("a", None, 4), block("b", None, 6))

    assert [StoredWrite("shop", b"sa", b"\x01\x01", 5, False, math.inf)] == list(
        read_dumps([path], DAY)
    )


def test_the_age_of_a_dump_counts_as_idle_time(host: Host) -> None:
    limits = {"shop": 59.0, "users": 600.0}

    assert {} == values_in(host.dumps, "shop", max_idle=lambda name: limits.get(name, 1.0))
    assert 3 == len(values_in(host.dumps, "users", max_idle=lambda name: limits.get(name, 1.0)))


def test_memory_holds_one_partition(tmp_path: Path) -> None:
    blocks = [[2, partition, *block("a", bytes(100_000), 1)[2:]] for partition in range(100)]
    path = dump(tmp_path / "a.dump", *blocks)

    tracemalloc.start()
    try:
        assert 100 == sum(1 for _ in read_dumps([path], DAY))
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


# -- valid dumps ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("older", "event"),
    [
        ({"age": DAY + 1}, "dumps.too_old"),
        ({"age": 700}, "dumps.outlived"),
        ({"age": 100, "stalled_seconds": 600.0}, "dumps.outlived"),
        ({"age": 100, "cluster": "other"}, "dumps.ignored"),
        ({"age": 100, "partition_count": 8}, "dumps.ignored"),
        ({"age": 500}, None),
        ({"age": 100, "stalled_seconds": 600.0, "may_be_outlived": True}, None),
    ],
)
def test_an_older_dump_counts_only_if_it_belongs_with_the_latest(
    older: dict[str, Any], event: str | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    paths = [
        dump(tmp_path / "a.dump", block("older", 1, 1), **older),
        dump(tmp_path / "b.dump", block("latest", 1, 2), remembered=600.0),
    ]

    assert ({"latest"} if event else {"latest", "older"}) == values_in(paths).keys()
    assert ([event] if event else []) == events(caplog)


@pytest.mark.skipif(sys.platform != "linux", reason="needs a boot id")
def test_the_wall_clock_has_no_say_within_one_boot(tmp_path: Path) -> None:
    clocks = {"boot": records._clock_origin(), "monotonic": SystemClock.monotonic() - 10}
    rows = block("alive", 1, 1, ttl=600.0), block("expired", 1, 1, ttl=9.0)

    assert {"alive": 1} == values_in([dump(tmp_path / "a.dump", *rows, age=9 * DAY, **clocks)])


def test_a_wall_clock_that_was_ahead_yields_to_the_agreed_time(tmp_path: Path) -> None:
    rows = block("alive", 1, 1, ttl=600.0), block("expired", 1, 1, ttl=9.0)

    assert {"alive": 1} == values_in([dump(tmp_path / "a.dump", *rows, age=10, wall=2.0**40)])


# -- positions and imports -----------------------------------------------------------------------


@pytest.mark.parametrize(
    "content", [7, [], [[1, 2]], [[1, 2, -3]], [[1, 2, 2**63]], [["1", 2, 3]], [[1, 2, 3]] * 257]
)
def test_other_content_is_no_position(content: object) -> None:
    assert parse_position(urlsafe_b64encode(msgpack.packb(content)).decode().rstrip("=")) is None


@given(st.integers().map(str) | st.text().map(lambda text: f"{text}."))
def test_other_text_is_no_position(text: str) -> None:
    assert parse_position(text) is None


def test_the_reader_loads_no_engine() -> None:
    program = "import sys, cache.upgrades.dumps; print(*sys.modules)"

    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()

    assert "cache.upgrades.dumps" in loaded
    assert [] == [name for name in loaded if name.startswith(("cache.cluster", "asyncio"))]
