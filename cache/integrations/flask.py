"""A backend for Flask-Caching.

It has a module of its own, because Flask-Caching passes no settings to a module with "cachelib" in its name.
"""

from __future__ import annotations

from typing import Any, Self  # Any: Flask's settings

from flask_caching.backends.base import BaseCache

from cache.errors import ConfigError
from cache.integrations import cachelib


class Cache(cachelib.Cache, BaseCache):
    """A `CACHE_TYPE` that uses the cache at `CACHE_URL`."""

    @classmethod
    def factory(
        cls, app: object, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> Self:
        if not config.get("CACHE_URL"):
            raise ConfigError("CACHE_URL is not set; give a URL such as cluster://siblings/shop")
        return cls(config["CACHE_URL"], **{"key_prefix": config["CACHE_KEY_PREFIX"], **kwargs})
