"""The campaign's last comparison of replicas, which follows the writes of a load's check."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from tests.simulations.campaign import run
from tests.simulations.campaign.load import MAP, Load
from tests.simulations.campaign.schedule import Schedule

pytestmark = pytest.mark.sim


def test_a_backup_outside_the_write_quorum_may_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    async def check(load: Load) -> list[str]:
        cluster = load._cluster
        cluster.link(0, 1, latency=0.05)
        for number in range(16):
            await cluster.members[0].map(MAP).set(f"last{number}", 1)
            if await run.compare_copies(cluster):
                return []
        return ["no backup lagged"]

    monkeypatch.setattr(Load, "check", check)

    assert [] == _violations(write_quorum=2)


def test_a_backup_outside_the_write_quorum_must_catch_up(monkeypatch: pytest.MonkeyPatch) -> None:
    async def check(load: Load) -> list[str]:
        monkeypatch.setattr(run, "compare_copies", AsyncMock(return_value=["they differ"]))
        return []

    monkeypatch.setattr(Load, "check", check)

    assert "equal copies did not happen" in _violations(write_quorum=2)[0]


@pytest.mark.parametrize("config", [{}, {"write_quorum": 3}])
def test_no_backup_may_lag_if_writes_wait_for_all(
    monkeypatch: pytest.MonkeyPatch, config: dict[str, int]
) -> None:
    monkeypatch.setattr(run, "compare_copies", AsyncMock(side_effect=[[], ["they differ"], []]))

    assert ["they differ"] == _violations(**config)


def _violations(**config: int) -> list[str]:
    config = {"partition_count": 16, "replica_count": 3, **config}
    return run.run_schedule(Schedule(seed=0, size=3, config=config, faults=())).violations
