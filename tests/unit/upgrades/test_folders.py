"""Where the dumps and the workers of 039c8336 are found, and which files are not trusted."""

from __future__ import annotations

import fcntl
import os
import socket
from pathlib import Path

import pytest

from cache.upgrades.dumps import folders
from cache.upgrades.dumps.folders import find_dumps, running_workers
from tests.integration.releases.fixtures import FIRST_LINE, network_namespace, unpack

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


@pytest.fixture
def own(tmp_path: Path) -> Path:
    """The folder of the workers of `shop` in the directory `run`, with three dumps."""
    unpack("039c8336/one_host", tmp_path)
    return tmp_path / "run" / f"shop.v4{network_namespace()}"


@pytest.fixture
def kept(tmp_path: Path) -> Path:
    """A `data_dir` with one dump."""
    unpack("039c8336/one_host_data_dir", tmp_path)
    return tmp_path / "data"


def test_a_directory_has_the_dumps_of_its_application(own: Path) -> None:
    assert sorted(own.iterdir()) == find_dumps("shop", own.parent, None)
    assert [] == find_dumps("sho", own.parent, None) == find_dumps("shop.v4", own.parent, None)


@pytest.mark.parametrize("name", [f"shop.v3{network_namespace()}", "shop.v4.17"])
def test_another_protocol_or_network_is_another_cache(own: Path, name: str) -> None:
    own.rename(own.with_name(name))

    assert [] == find_dumps("shop", own.parent, None)


@pytest.mark.parametrize("variable", ["TMPDIR", "TEMP", "TMP"])
def test_the_default_is_in_the_first_usable_temporary_directory(
    own: Path, variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own.parent.rename(tmp_path / f"cachegrid-{os.geteuid()}")
    for name in ("XDG_RUNTIME_DIR", "TMPDIR", "TEMP", "TMP"):
        monkeypatch.setenv(name, str(tmp_path if name == variable else tmp_path / "absent"))

    assert 3 == len(find_dumps("shop", None, None))


@pytest.mark.parametrize(
    ("mode", "is_of_login", "count"), [(0o700, False, 3), (0o755, False, 0), (0o700, True, 0)]
)
def test_a_private_runtime_directory_comes_first_unless_a_login_made_it(
    own: Path, mode: int, is_of_login: bool, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime = own.parents[1] / "runtime"
    runtime.mkdir()
    runtime.chmod(mode)
    own.parent.rename(runtime / "cachegrid")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(runtime))
    monkeypatch.setenv("TMPDIR", str(runtime.parent))
    if is_of_login:
        monkeypatch.setattr(folders, "LOGIN_FOLDERS", runtime.parent)

    assert count == len(find_dumps("shop", None, None))


def test_the_configured_folder_counts_with_and_without_the_other(own: Path, kept: Path) -> None:
    assert 4 == len(find_dumps("shop", own.parent, kept))
    assert 1 == len(find_dumps("shop", own.parent / "absent", kept))


def test_a_link_leads_to_the_folder_that_another_process_configured(own: Path, kept: Path) -> None:
    Path(f"{own}.dumps-link").symlink_to(kept / "shop")

    assert (
        4 == len(find_dumps("shop", own.parent, None)) == len(find_dumps("shop", own.parent, kept))
    )
    own.rename(own.with_name("removed"))
    assert 1 == len(find_dumps("shop", own.parent, None))


def test_only_regular_files_of_format_1_with_a_final_name_count(own: Path) -> None:
    first, second, third = sorted(own.iterdir())
    loaded = first.rename(first.with_suffix(".dump-read"))
    second.rename(second.with_suffix(".dump-new"))
    (own / "link.dump").symlink_to(second.with_suffix(".dump-new"))
    (own / "later.dump").write_bytes(FIRST_LINE.replace(b"1", b"2"))
    (own / "folder.dump").mkdir()
    os.mkfifo(own / "pipe.dump")

    assert [loaded, third] == find_dumps("shop", own.parent, None)


@pytest.mark.parametrize("level", [0, 1])
def test_a_folder_that_is_open_to_others_is_not_used(own: Path, level: int) -> None:
    (own, own.parent)[level].chmod(0o750)

    assert [] == find_dumps("shop", own.parent, None)


@needs_root
@pytest.mark.parametrize(("level", "count"), [(0, 2), (1, 0), (2, 0)])
def test_the_files_of_another_user_are_not_used(own: Path, level: int, count: int) -> None:
    os.chown((next(own.iterdir()), own, own.parent)[level], 4242, -1)

    assert count == len(find_dumps("shop", own.parent, None))


@needs_root
def test_a_configured_folder_that_another_user_made_first_is_not_used(kept: Path) -> None:
    kept.parent.chmod(0o1777)
    os.chown(kept, 4242, -1)

    assert [] == find_dumps("shop", kept.parent / "absent", kept)


def test_a_host_without_old_files_opens_no_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "run").mkdir(mode=0o700)
    with monkeypatch.context() as patch:
        patch.delattr(socket, "socket")

        assert [] == find_dumps("shop", tmp_path / "run", tmp_path)
        assert 0 == running_workers("shop", tmp_path / "run")


def test_a_worker_runs_while_it_locks_its_file(own: Path) -> None:
    (own / "dead.member").touch()
    with (own / "a.member").open("w") as member, (own / "b.joining").open("w") as joining:
        fcntl.flock(member, fcntl.LOCK_EX)
        fcntl.flock(joining, fcntl.LOCK_EX)

        assert 2 == running_workers("shop", own.parent)
        assert 0 == running_workers("other", own.parent)

    assert 0 == running_workers("shop", own.parent)
    assert (own / "dead.member").exists()


def test_a_look_at_the_file_of_a_dead_worker_is_no_worker(own: Path) -> None:
    with (own / "dead.member").open("w") as look:
        fcntl.flock(look, fcntl.LOCK_SH)

        assert 0 == running_workers("shop", own.parent)
