"""`simulated`: like `cluster_test` in that one world, for tests that take fixtures and parameters, too."""

import functools
import inspect

import pytest

from cache.testing import run_cluster


def simulated(**settings):
    def decorate(scenario):
        def test(**arguments):
            run_cluster(functools.partial(scenario, **arguments), **settings)

        test.__name__, test.__doc__ = scenario.__name__, scenario.__doc__
        test.__signature__ = inspect.Signature(
            list(inspect.signature(scenario).parameters.values())[1:]
        )
        return pytest.mark.sim(pytest.mark.cluster(test))

    return decorate
