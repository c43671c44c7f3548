"""`Loaded`, with which a factory says how its result is stored."""

from cache.features.loads.flights import Loaded

__all__ = ["Loaded"]
