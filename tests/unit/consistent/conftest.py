"""Runs the scenes of consistent structures on both backends: Raft replicas and a host's shared log."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.unit.consistent.groups import Replicas, grounds
from tests.unit.consistent.shared import SharedHost


@pytest.fixture(params=[Replicas, SharedHost], ids=["raft", "shared_log"])
def ground(request: pytest.FixtureRequest) -> Iterator[None]:
    """Play the scenes of a test on one ground, then on the other."""
    grounds.append(request.param)
    yield
    grounds.pop()
