"""Dump files: a reader returns only records that were written, whatever the damage."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from xxhash import xxh3_64_digest

from cache.cluster.dumps.file import (
    FIRST_LINE,
    MAGIC,
    NEW,
    WAITING,
    Block,
    End,
    Header,
    Record,
    append,
    create,
    is_dump,
    open_locked,
    records,
)
from cache.cluster.dumps.rules import AgreedTime, Runs, Span

HEADER = Header("cache", 8, "boot", 100.0, 5_000.0, 60.0)
END = End([0, 3])
BLOCKS = [
    Block(0, ["a", "b"], [2, 1], [b"1", b"2", b"1"], [b"x", None, b""], [7, 8, 9], [4], [-1.0]),
    Block(3, ["a"], [2], [b"3", b"4"], [b"x" * 300, b"y"], [10, 11], [4, 5], [2.5, -1.0]),
]


def write(folder: Path) -> Path:
    with create(folder, "one") as file:
        append(file, HEADER)
        for block in BLOCKS:
            append(file, block)
        append(file, END)
    return folder / f"one{WAITING}"


def read(path: Path) -> list[Record]:
    file = open_locked(path)
    assert file is not None
    with file:
        return list(records(file))


def test_a_dump_is_read_as_it_was_written(tmp_path: Path) -> None:
    """Only its user may read it, and nothing else is in the folder."""
    path = write(tmp_path / "new" / "folder")

    assert [HEADER, *BLOCKS, END] == read(path)
    assert path.stat().st_mode & 0o777 == 0o600
    assert [path] == list(path.parent.iterdir())


@pytest.mark.parametrize("length", range(7, len(Header.__struct_fields__) + 3))
def test_the_header_of_an_earlier_or_later_version_is_read(tmp_path: Path, length: int) -> None:
    """A deploy can upgrade or downgrade the library, so new fields come last and have defaults."""
    first_fields = [1, "cache", 8, "boot", 100.0, 5_000.0, 60.0]
    fields = [*first_fields, *msgspec.to_builtins(HEADER)[7:], "a later field"]
    content = msgspec.msgpack.encode(fields[:length])
    path = tmp_path / f"one{WAITING}"
    path.write_bytes(
        b"cachegrid dump 1\n" + len(content).to_bytes(4) + xxh3_64_digest(content) + content
    )

    assert [HEADER] == read(path)


def test_a_torn_dump_gives_the_records_before_the_tear(tmp_path: Path) -> None:
    """Wherever its writer was killed."""
    path = write(tmp_path)
    content = path.read_bytes()
    found = []
    for length in range(len(content)):
        path.write_bytes(content[:length])
        found.append(read(path))

    assert all(one == [HEADER, *BLOCKS, END][: len(one)] for one in found)
    assert [0, 1, 2, 3] == sorted({len(one) for one in found})


@given(place=st.integers(0, 10_000), bit=st.integers(0, 7))
def test_a_flipped_bit_ends_a_dump(
    tmp_path_factory: pytest.TempPathFactory, place: int, bit: int
) -> None:
    """The records before the damage are still read."""
    path = write(tmp_path_factory.mktemp("dumps"))
    content = bytearray(path.read_bytes())
    content[place % len(content)] ^= 1 << bit
    path.write_bytes(content)

    found = read(path)

    assert found == [HEADER, *BLOCKS, END][: len(found)]
    assert len(found) < 4


@pytest.mark.parametrize(
    ("content", "is_ours"),
    [(b"", False), (b"CREATE TABLE users;", False), (MAGIC + b"2\n???", True), (FIRST_LINE, True)],
)
def test_other_files_have_no_records(tmp_path: Path, content: bytes, is_ours: bool) -> None:
    """A dump of a later version is known as one, so that it is removed when it is old."""
    path = tmp_path / f"backup{WAITING}"
    path.write_bytes(content)

    assert [] == read(path)
    assert is_ours == is_dump(path)


def test_a_dump_is_locked_until_its_writer_closes_it(tmp_path: Path) -> None:
    """Readers wait, so that none of them takes half of it for all."""
    writer = create(tmp_path, "one")
    path = tmp_path / f"one{WAITING}"

    assert open_locked(path) is None
    writer.close()
    first = open_locked(path)
    assert first is not None
    assert open_locked(path) is None, "one reader at a time"
    first.close()


def test_a_dump_can_be_locked_on_nfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS emulates `flock` with a byte-range lock, which needs a file that is open for writing."""
    fcntl = pytest.importorskip("fcntl")
    monkeypatch.setattr(fcntl, "flock", fcntl.lockf)

    assert [HEADER, *BLOCKS, END] == read(write(tmp_path))


def test_a_dump_that_went_meanwhile_is_not_claimed(tmp_path: Path) -> None:
    """Its reader removed it between another's look at the folder and its lock."""
    path = write(tmp_path)
    path.unlink()

    assert open_locked(path) is None


def test_a_name_that_is_taken_is_an_error(tmp_path: Path) -> None:
    """Names are drawn for each life of a member; somebody else's draft is left alone."""
    (tmp_path / f"one{NEW}").write_text("theirs")

    with pytest.raises(FileExistsError):
        create(tmp_path, "one")
    assert ["one.dump-new"] == os.listdir(tmp_path)  # noqa: PTH208


def test_a_folder_with_the_name_of_a_dump_leaks_no_descriptor(tmp_path: Path) -> None:
    """Other users can create any number of them in a shared `dump_dir`."""
    path = tmp_path / f"planted{WAITING}"
    path.mkdir()
    before = len(list(Path("/dev/fd").iterdir()))

    assert not is_dump(path)
    with pytest.raises(IsADirectoryError):
        open_locked(path)

    assert before >= len(list(Path("/dev/fd").iterdir()))


@dataclass(frozen=True)
class Clocks:
    """The clocks of a machine at one moment."""

    steady: float
    real: float

    def monotonic(self) -> float:
        return self.steady

    def wall(self) -> float:
        return self.real


@pytest.mark.parametrize(
    ("boot", "monotonic", "wall", "age"),
    [
        ("boot", 130.0, 5_030.0, 30.0),
        ("boot", 130.0, 4_000.0, 30.0),  # The wall clock was set back.
        ("boot", 130.0, 999_999.0, 30.0),  # Set forward.
        ("other", 9_999.0, 5_030.0, 30.0),  # Another machine, which has run for longer.
        ("other", 1.0, 4_000.0, 0.0),
    ],
)
def test_an_age_is_that_of_the_clock_that_knows_it(
    boot: str, monotonic: float, wall: float, age: float
) -> None:
    """The monotonic clock includes suspended time, but resets at a reboot."""
    assert age == HEADER.age(boot, Clocks(monotonic, wall))


@pytest.mark.parametrize(
    ("boot", "step", "agreed", "expected"),
    [
        ("boot", 0.0, 5_100.0, True),
        ("boot", 3.0, 5_100.0, True),
        ("boot", -3.0, 4_900.0, False),
        ("boot", 900.0, 5_100.0, None),
        ("boot", -900.0, 4_900.0, None),
        ("other", 900.0, 5_100.0, True),
    ],
)
def test_a_dump_precedes_a_time_only_if_a_step_of_the_clock_makes_no_difference(
    boot: str, step: float, agreed: float, *, expected: bool | None
) -> None:
    header, clocks = replace(HEADER, agreed=5_000.0), Clocks(130.0, 5_030.0 + step)

    assert expected is replace(header, has_majority=True).precedes(agreed, boot, clocks)
    assert header.precedes(agreed, boot, clocks) is None


def test_a_lower_bound_of_the_stop_counts_only_without_an_exact_age() -> None:
    bound = AgreedTime(6_000.0, is_exact=False)
    header, clocks = replace(HEADER, span=Span(bound, bound, bound)), Clocks(130.0, 5_030.0)

    assert header.precedes(6_000.0, "other", clocks) is False
    assert header.precedes(6_001.0, "other", clocks) is None
    assert header.precedes(6_000.0, "boot", clocks) is None


def test_a_correction_of_the_clock_leaves_the_agreed_time_of_a_dump_valid() -> None:
    header = replace(HEADER, agreed=5_900.0, has_majority=True)

    assert header.precedes(6_000.0, "boot", Clocks(130.0, 5_930.0))


def test_a_dump_has_a_span_if_it_inherited_one_or_most_hosts_had_chosen_its_time() -> None:
    header = replace(HEADER, agreed=5_000.0, runs=Runs(seconds=20.0))
    span = Span(AgreedTime(4_940.0), AgreedTime(5_000.0), AgreedTime(4_980.0))

    assert header.known_span() is None
    assert span == replace(header, has_majority=True).known_span()
    assert span == replace(HEADER, span=span).known_span()


def test_a_new_dump_can_be_recognized_before_its_first_record(tmp_path: Path) -> None:
    """Its writer may be killed at once, and only a recognized file is removed."""
    with create(tmp_path, "ada"):
        assert is_dump(tmp_path / f"ada{WAITING}")


def test_a_dump_recreates_its_folders_closed_to_others(tmp_path: Path) -> None:
    """Siblings reject an outer folder that is open to others, so they would not load the dump."""
    path = write(tmp_path / "outer" / "inner")

    assert [0o700, 0o700] == [one.stat().st_mode & 0o777 for one in path.parents[:2]]
