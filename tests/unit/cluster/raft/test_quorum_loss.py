"""A group is lost when its remaining logs cannot form a quorum."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from cache.cluster.raft.hosted_group import HostedGroup


@pytest.mark.parametrize(("gone", "is_lost"), [("ab", True), ("de", True), ("ad", False)])
def test_a_joint_configuration_is_lost_with_either_majority(gone: str, is_lost: bool) -> None:
    group = Mock()
    group.status().members = Mock(outgoing=tuple("abc"), voters=tuple("cde"))

    assert is_lost == HostedGroup.is_lost_without(group, gone)
