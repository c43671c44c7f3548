"""A signal handler raises inside a write. The dump must not get its effect without its record."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from itertools import count
from types import FrameType
from typing import Any

import pytest

from cache.cluster.replication.commits import Commits
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import OperationRecord
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of, run_on

pytestmark = pytest.mark.sim


def is_interrupted(write: Callable[[], object], line_count: int) -> bool:
    """Raise `SystemExit` after `write` has run so many lines; return False if it has fewer."""
    lines, previous = count(), sys.gettrace()

    def trace(_frame: FrameType, event: str, _argument: object) -> Any:  # Any: a trace function
        if event == "line" and next(lines) == line_count:
            raise SystemExit
        return trace

    sys.settrace(trace)
    try:
        write()
    except SystemExit:
        return True
    finally:
        sys.settrace(previous)
    return False


@pytest.mark.parametrize("kind", ["record", "plain", "batch"])
def test_an_entry_and_its_record_stay_together_at_every_line(kind: str) -> None:
    async def scenario(cluster: TestCluster) -> None:
        services = node_of(cluster, 0)._services
        replication, ownership = services.replication, services.replication.owned[0]
        commits: Commits = services.repair.merger._commits

        def write(key: bytes, number: int) -> object:
            if kind == "batch":
                return commits.put_each("shop", [0], [key], [b"1"], math.inf, number, 0)
            changes = [("shop", key, Entry(b"1", replication.next_timestamp(), 1, math.inf))]
            if kind == "plain":
                return commits.commit(ownership, changes, plain=number)
            return commits.commit(ownership, changes, [OperationRecord(number, "shop", key, b"1")])

        def interrupt_everywhere() -> set[tuple[bool, bool]]:
            outcomes = set()
            for line in count():
                key, number = b"%d" % line, 1 + line
                if not is_interrupted(lambda: write(key, number), line):  # noqa: B023  # It runs at once.
                    break
                has_entry = ownership.replica.entry("shop", key) is not None
                outcomes.add((has_entry, ownership.replica.operations.get(number) is not None))
            return outcomes

        assert {(False, False), (True, True)} == await run_on(cluster, 0, interrupt_everywhere)
        await cluster.kill(0)

    run_cluster(scenario, size=1, partition_count=1)
