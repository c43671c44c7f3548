"""A host notices when its Raft log gets another name."""

from __future__ import annotations

from pathlib import Path

import pytest

from cache.consistent.earlier_log import reject_earlier_log
from cache.errors import UnavailableError


def test_a_start_before_dns_lists_the_host_keeps_the_record_of_its_entry(tmp_path: Path) -> None:
    peers = ["a:1", "b:1"]
    for name in ("host-10.0.0.1-1", "host-a-1", "host-10.0.0.2-1"):
        reject_earlier_log(tmp_path, peers, name, has_vote=name == "host-a-1")

    with pytest.raises(UnavailableError, match="host-a-1"):
        reject_earlier_log(tmp_path, peers, "host-b-1", has_vote=True)


def test_a_voter_whose_entry_gets_a_second_address_is_rejected(tmp_path: Path) -> None:
    """The host is then named after its IP address, so it would vote with an empty log."""
    peers = ["a:1", "b:1"]
    reject_earlier_log(tmp_path, peers, "host-a-1", has_vote=True)

    with pytest.raises(UnavailableError, match=r"as host-a-1, and is now host-10\.0\.0\.1-1"):
        reject_earlier_log(tmp_path, peers, "host-10.0.0.1-1", has_vote=True)


@pytest.mark.parametrize("peers", [["web:1"], ["east:1", "west:1"]])
def test_a_new_address_behind_a_shared_name_is_a_warning(
    peers: list[str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("host-10.0.0.1-1", "host-10.0.0.1-1", "host-10.0.0.2-1"):
        reject_earlier_log(tmp_path, peers, name, has_vote=True)

    assert 1 == caplog.text.count("consistent.new_voter")
