"""URLs of caches on servers: `redis://`, `rediss://` (TLS), and their variants.

Those end in `+unix`, `+cluster` or `+sentinel`. Each scheme also accepts `valkey` in place of `redis`.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import SplitResult, unquote, urlsplit

from cache.api import Cache
from cache.backends.redis.target import RedisTarget, ServerAddress
from cache.errors import ConfigError
from cache.features.views import View
from cache.values.durations import DEFAULT
from cache.values.options import (
    FLAG,
    OBJECT,
    PATH,
    SECONDS,
    SECRET,
    TEXT,
    WHOLE,
    Option,
    or_none,
    read_options,
    resolve_secret,
)

REDIS_PORT: Final = 6379
SENTINEL_PORT: Final = 26379

REDIS_OPTIONS: Final[Mapping[str, Option]] = {
    "ttl": or_none(SECONDS),
    "serializer": OBJECT,
    "operation_timeout": SECONDS,
    "connections_max": WHOLE,
    "in_flight_max": WHOLE,
    "secret": SECRET,
    "secret_env": TEXT,
    "secret_file": TEXT,
    "prefix": TEXT,
    "db": WHOLE,
    "username": TEXT,
}
TLS_OPTIONS: Final[Mapping[str, Option]] = {
    "tls.ca": PATH,
    "tls.certificate": PATH,
    "tls.key": PATH,
    "tls.check_hostname": FLAG,
}
SENTINEL_OPTIONS: Final[Mapping[str, Option]] = {
    "sentinel_secret": SECRET,
    "sentinel_secret_env": TEXT,
    "sentinel_secret_file": TEXT,
    "sentinel_username": TEXT,
}
OF_CACHE: Final = ("prefix", "ttl", "serializer")

Values = dict[str, Any]
"""Option values by name. Their receivers validate them."""


def open_redis(parts: SplitResult, given: Mapping[str, Any]) -> Cache[Any]:
    """Return the cache for a Redis or Valkey URL and the keyword options `given`.

    Raises:
        ConfigError: see `cache.open`. Also raised if the `redis` extra is not installed.
    """
    _require_extra(parts.scheme)
    from cache.backends.redis.backend import RedisBackend  # noqa: PLC0415  # It needs the extra.
    from cache.backends.redis.handle import RedisHandle  # noqa: PLC0415

    engine, _, kind = parts.scheme.partition("+")
    uses_tls = engine in ("rediss", "valkeys")
    table = {**REDIS_OPTIONS, **(TLS_OPTIONS if uses_tls else {})}
    if kind == "cluster":
        del table["db"]  # A cluster has only one database.
    elif kind == "sentinel":
        table |= SENTINEL_OPTIONS
    values = read_options(parts.scheme, parts.query, given, table)
    of_cache = {name: values.pop(name) for name in OF_CACHE if name in values}
    path = parts.path.strip("/")
    match kind:
        case "unix":
            places, path = _socket(parts), ""
        case "cluster":
            places = _places(parts, REDIS_PORT)
            _require_no_path(parts)
        case "sentinel":
            places = _places(parts, SENTINEL_PORT)
            service, _, path = path.partition("/")
            if not service:
                raise ConfigError(
                    f"{parts.scheme}://{parts.netloc}: needs the name that the sentinels have for the "
                    f"primary, as in {parts.scheme}://{parts.netloc}/mymaster/0"
                )
            values["service"] = unquote(service)
            values["sentinel_login"] = _login(parts.scheme, values, "sentinel_")
        case _:
            if len(places := _places(parts, REDIS_PORT)) > 1:
                raise ConfigError(
                    f"{parts.scheme}://: one server; several are {parts.scheme}+cluster://"
                    f" or {parts.scheme}+sentinel://"
                )
    login = {"db": _database(parts, path, values), **_login(parts.scheme, values)}
    tls = _tls(values) if uses_tls else {}
    target = RedisTarget(places=places, is_cluster=kind == "cluster", login=login, **tls, **values)
    prefix = of_cache.get("prefix", "cache")
    backend = RedisBackend(target, prefix)
    handle = RedisHandle(backend, prefix, of_cache.get("serializer"))
    return Cache(View(handle, of_cache.get("ttl", DEFAULT)), backend)


def _require_extra(scheme: str) -> None:
    remedy = "pip install 'cachegrid[redis]'"
    try:
        import redis  # noqa: PLC0415
    except ImportError:
        raise ConfigError(f"{scheme}:// needs the extra: {remedy}") from None
    if redis.VERSION[:2] < (6, 4):
        raise ConfigError(f"{scheme}:// needs redis-py 6.4, not {redis.__version__}: {remedy}")


def _places(parts: SplitResult, default_port: int) -> tuple[ServerAddress, ...]:
    places = []
    for text in parts.netloc.split(","):
        one = urlsplit(f"//{text}")
        if not one.hostname:
            raise ConfigError(f"{parts.scheme}://{parts.netloc}: needs a host")
        try:
            one.hostname.encode("idna")
        except UnicodeError:
            raise ConfigError(f"{parts.scheme}://{text}: not a valid host name") from None
        places.append(ServerAddress(one.hostname, default_port if one.port is None else one.port))
    return tuple(places)


def _socket(parts: SplitResult) -> tuple[ServerAddress, ...]:
    if parts.netloc or len(parts.path) < 2:
        raise ConfigError(f"{parts.scheme}://: write {parts.scheme}:///path/to/redis.sock?db=0")
    return (ServerAddress(unquote(parts.path), None),)


def _database(parts: SplitResult, path: str, values: Values) -> int:
    """Return the number of the database, from the path or the option."""
    if not path:
        return int(values.pop("db", 0))
    if "db" in values:
        raise ConfigError(
            f"{parts.scheme}://: db and the path set the same thing; give one of them"
        )
    if not (path.isascii() and path.isdigit()):
        start = parts.netloc + parts.path.rstrip("/").removesuffix(path)
        raise ConfigError(
            f"{parts.scheme}://{parts.netloc}{parts.path}: the path is the number of a database; "
            f"the name of a cache is its prefix, as in {parts.scheme}://{start}0?prefix=shop"
        )
    return int(path)


def _require_no_path(parts: SplitResult) -> None:
    if parts.path.strip("/"):
        raise ConfigError(f"{parts.scheme}://: a cluster has one database; leave out {parts.path}")


def _login(scheme: str, values: Values, of: str = "") -> Values:
    """Return redis-py's credentials, from the options whose names begin with `of`."""
    resolve_secret(scheme, values, f"{of}secret")
    secret, username = values.pop(f"{of}secret", None), values.pop(f"{of}username", None)
    if username is not None and secret is None:
        raise ConfigError(
            f"{scheme}://: {of}username needs a secret beside it: {of}secret_env=NAME"
        )
    return {"username": username, "password": secret}


def _tls(values: Values) -> Values:
    """Return the TLS fields of `RedisTarget`, after checking that the files can be read."""
    ca, certificate, key = (
        values.pop(f"tls.{name}", None) for name in ("ca", "certificate", "key")
    )
    try:
        context = ssl.create_default_context(cafile=ca)
        if certificate is not None:
            context.load_cert_chain(certificate, key)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"tls.ca, tls.certificate, tls.key: cannot be read: {reason}") from None
    context.check_hostname = values.pop("tls.check_hostname", True)
    tls = {"ssl_check_hostname": context.check_hostname}
    if certificate is not None:
        tls |= {"ssl_certfile": certificate, "ssl_keyfile": key}
    return {"tls": tls, "own_trust": context if ca else None}
