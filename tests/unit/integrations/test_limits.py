"""The storage under each strategy of the installed release of limits."""

import limits
import pytest
from limits.strategies import STRATEGIES

import cache.integrations.limits  # noqa: F401
from cache import SyncCache


@pytest.mark.parametrize("strategy", sorted(STRATEGIES))
def test_each_strategy_counts_costs_and_clears(strategy, tmp_path):
    url = f"cluster://siblings/limits?directory={tmp_path}"
    with SyncCache.shared(url):
        limiter = STRATEGIES[strategy](limits.storage.storage_from_string(f"cachegrid+{url}"))
        rate = limits.parse("3/year")

        assert limiter.hit(rate, "ada", cost=2)
        assert 1 == limiter.get_window_stats(rate, "ada").remaining
        assert [True, False] == [limiter.hit(rate, "ada") for _ in range(2)]
        assert limiter.test(rate, "bob")
