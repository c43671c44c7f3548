"""A folder decides which dumps exist, and whether a found one could restore deleted keys."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from cache.cluster.config import ClusterConfig
from cache.cluster.dumps.file import MAGIC, UNLISTED, Header
from cache.cluster.dumps.folder import DumpFolder
from cache.cluster.dumps.rules import AgreedTime, DeleteHistory, Span
from cache.metrics import Metrics


@pytest.mark.parametrize(
    ("age", "stalled", "is_outlived"),
    [(500.0, 0.0, False), (700.0, 0.0, True), (500.0, 200.0, True)],
)
def test_a_lower_bound_of_the_time_keeps_no_dump_beyond_the_tombstones(
    age: float, stalled: float, *, is_outlived: bool
) -> None:
    """The cluster has run for 1,000 s after a reboot, and no majority has confirmed its time.

    The dump is later than the bound for the oldest tombstone, which proves nothing. Its age decides.
    """
    clock = Mock(monotonic=lambda: 1000.0, wall=lambda: 9000.0)
    folder = DumpFolder(
        config=ClusterConfig(tombstone_lifetime=600.0),
        locate=tuple,
        boot="this boot",
        clock=clock,
        replication=Mock(clock=clock),
        metrics=Metrics(),
    )
    last_stop = AgreedTime(5000.0)
    history = DeleteHistory(began_at=0.0, span=Span(last_stop, last_stop, last_stop))
    written = clock.wall() - age
    header = Header("cache", 8, "last boot", 0.0, written, 0.0, agreed=written, has_majority=True)
    header = replace(header, stalled_seconds=stalled)
    dump = Mock(header=header, written_at=clock.monotonic() - age)

    assert is_outlived == folder.is_outlived(dump, history)


def test_a_dump_still_counts_during_and_after_a_lack_of_descriptors(tmp_path: Path) -> None:
    (tmp_path / "worker.dump").write_bytes(MAGIC)
    folder = DumpFolder(
        config=ClusterConfig(),
        locate=lambda: [tmp_path],
        boot="this boot",
        clock=Mock(),
        replication=Mock(),
        metrics=Metrics(),
    )
    assert {"worker"} == folder.other_names()

    with patch("os.open", side_effect=OSError(errno.EMFILE, "Too many open files")):
        folder.find()
        assert {"worker"} == folder.other_names()
    with patch.object(Path, "iterdir", side_effect=OSError(errno.EMFILE, "Too many open files")):
        assert {UNLISTED} == folder.other_names()

    assert {"worker"} == folder.other_names()
