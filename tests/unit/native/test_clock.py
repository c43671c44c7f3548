"""Both sides of the system's monotonic clock read the same clock."""

from __future__ import annotations

import cache.clock  # noqa: F401  # It defines the twin.
from tests.twins import PYTHON, compiled


def test_the_readings_of_both_sides_interleave() -> None:
    python, core = PYTHON.instants(), compiled().instants()

    readings = [python(), core(), python(), core()]

    assert sorted(readings) == readings
