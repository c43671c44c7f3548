"""A host notices when its Raft log gets another name."""

from __future__ import annotations

from pathlib import Path

import pytest

from cache.cluster.consistent.earlier_log import reject_earlier_log
from cache.errors import UnavailableError


def test_a_start_before_dns_lists_the_host_keeps_the_record_of_its_entry(tmp_path: Path) -> None:
    peers = ["a:1", "b:1"]
    for name in ("host-10.0.0.1-1", "host-a-1", "host-10.0.0.2-1"):
        reject_earlier_log(tmp_path, peers, name)

    with pytest.raises(UnavailableError, match="host-a-1"):
        reject_earlier_log(tmp_path, peers, "host-b-1")


def test_a_new_address_behind_a_shared_name_is_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("host-10.0.0.1-1", "host-10.0.0.1-1", "host-10.0.0.2-1"):
        reject_earlier_log(tmp_path, ["web:1"], name)

    assert 1 == caplog.text.count("consistent.new_voter")
