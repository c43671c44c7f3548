"""`open_cache`, exported as `cache.open`: selects a cache by URL or configuration.

    local://?max_bytes=64MiB            in this process
    null://                             nothing is kept
    cluster://127.0.0.1:7400/users      a map of a cluster, which this process joins as a member
    cluster://siblings/app              the same, shared by the processes of one application on a host
    client://10.0.0.1:7400/users        a map of a cluster, accessed as a client
    redis://127.0.0.1:6379/0            Redis or Valkey (also `rediss`, `+unix`, `+cluster`, `+sentinel`)

The modules of each mode are imported on first use.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

from cache.api import Cache
from cache.backends.stand_ins import folder_of_tests, stand_in
from cache.errors import ConfigError
from cache.features.views import View
from cache.runtime.clock import SystemClock
from cache.runtime.forks import delaying_forks
from cache.values.durations import DEFAULT
from cache.values.options import (
    CAPACITY,
    FLAG,
    OBJECT,
    SECONDS,
    SHARE,
    WHOLE,
    Option,
    choice,
    or_none,
    read_options,
    split_url,
    unknown,
)

if TYPE_CHECKING:
    from urllib.parse import SplitResult

    from cache.cluster.config import ClusterConfig

T = TypeVar("T")

LOCAL_OPTIONS: Final[Mapping[str, Option]] = {
    "max_entries": or_none(WHOLE),
    "max_bytes": or_none(CAPACITY),
    "ttl": or_none(SECONDS),
    "max_idle": or_none(SECONDS),
    "policy": choice("s3fifo", "lru", "wtinylfu"),
    "jitter": SHARE,
    "copy": FLAG,
    "strict": FLAG,
    "serializer": OBJECT,
    "weigh": OBJECT,
    "clock": OBJECT,
    "rng": OBJECT,
}


@overload
def open_cache(target: str | ClusterConfig, *, value_type: type[T], **options: Any) -> Cache[T]: ...
@overload
def open_cache(
    target: str | ClusterConfig, *, value_type: object = None, **options: Any
) -> Cache[Any]: ...
def open_cache(
    target: str | ClusterConfig, *, value_type: object = None, **options: Any
) -> Cache[Any]:
    """Return the cache that a URL or a configuration describes.

    Each call returns a new cache and starts nothing. A `cluster://` cache joins its cluster, and a
    `client://` cache connects, on the first awaited call or in `async with`.

    A URL is trusted like code: it can import modules, and send files and environment variables to a server.
    Never build one from user input.

    Args:
        target: a URL (see `docs/reference.md` for the options), or a node's configuration together
            with the name of a map, as in `map="users"`.
        value_type: the type of all values, such as a dataclass or `list[User]`; see `ValueType`.
        options: URL options as keywords. They override those in the URL. Text is parsed as in a URL; other
            values are passed on unchanged (`ttl=timedelta(hours=1)`, `tls=TlsConfig(…)`).

    Raises:
        ConfigError: a scheme or option is unknown, or a value is invalid. The message lists the valid
            choices and never contains a secret.

    >>> open_cache("local://?max_bytes=64MiB&ttl=5m")
    <Cache in a table of 0 entries>
    """
    # Any: values are whatever the caller stores; options are checked by name and by their receiver.
    with delaying_forks():
        return _open(target, value_type, options)


def _open(target: Any, value_type: Any, options: dict[str, Any]) -> Cache[Any]:
    if value_type is not None:
        from cache.values.value_types import ValueType  # noqa: PLC0415  # heavy

        if options.get("serializer") is not None:
            raise ConfigError("value_type and serializer: give one of them")
        options["serializer"] = ValueType(value_type)
    if not isinstance(target, str):
        from cache.openings.cluster_urls import from_config  # noqa: PLC0415  # heavy

        return from_config(target, options)
    parts = split_url(target)
    scheme = SCHEMES.get(parts.scheme)
    if scheme is None:
        raise ConfigError(unknown("scheme", parts.scheme, SCHEMES))
    if parts.scheme not in ("local", "null") and (folder := folder_of_tests()):
        return _open_cluster(*stand_in(parts, options, folder))
    return scheme(parts, options)


def cluster_config(url: str) -> ClusterConfig:
    """Return the configuration with which `open_cache` would open a `cluster://` URL."""
    from cache.openings.cluster_urls import read_url  # noqa: PLC0415  # heavy

    parts, folder = split_url(url), folder_of_tests()
    return (read_url(*stand_in(parts, {}, folder)) if folder else read_url(parts, {}))[0]


def _open_local(parts: SplitResult, options: Mapping[str, Any]) -> Cache[Any]:
    from cache.backends.local.backend import TableBackend  # noqa: PLC0415
    from cache.backends.local.handle import TableHandle  # noqa: PLC0415
    from cache.backends.local.settings import TableSettings  # noqa: PLC0415
    from cache.backends.local.store import EmptyStore, EntryTable  # noqa: PLC0415

    _require_no_place(parts)
    values = read_options(parts.scheme, parts.query, options, LOCAL_OPTIONS)
    # `null://` accepts the options of `local://`, so that changing one word switches a cache off.
    is_null = parts.scheme == "null"
    settings = TableSettings(**({} if is_null else values))
    store = settings.new_store(EmptyStore if is_null else EntryTable)
    backend = TableBackend(store, settings.clock or SystemClock())
    return Cache(View(TableHandle(backend, settings), settings.seconds("ttl") or DEFAULT), backend)


def _open_cluster(parts: SplitResult, options: Mapping[str, Any]) -> Cache[Any]:
    from cache.openings.cluster_urls import from_url  # noqa: PLC0415  # heavy

    return from_url(parts, options)


def _open_redis(parts: SplitResult, options: Mapping[str, Any]) -> Cache[Any]:
    from cache.backends.redis.urls import open_redis  # noqa: PLC0415

    return open_redis(parts, options)


def _open_client(parts: SplitResult, options: Mapping[str, Any]) -> Cache[Any]:
    from cache.openings.cluster_urls import client_from_url  # noqa: PLC0415  # heavy

    return client_from_url(parts, options)


def _require_no_place(parts: SplitResult) -> None:
    if parts.netloc or parts.path:
        place = parts.netloc + parts.path
        raise ConfigError(
            f"{parts.scheme}://{place}: this scheme takes no host or path; options follow a question mark, "
            f"as in {parts.scheme}://?ttl=5m"
        )


Opener = Callable[["SplitResult", Mapping[str, Any]], Cache[Any]]  # Any: as in `open_cache`

SCHEMES: Final[Mapping[str, Opener]] = {
    "client": _open_client,
    "cluster": _open_cluster,
    "local": _open_local,
    "null": _open_local,
    **dict.fromkeys(
        (
            f"{engine}{kind}"
            for engine in ("redis", "valkey")
            for kind in ("", "s", "+unix", "+cluster", "s+cluster", "+sentinel", "s+sentinel")
        ),
        _open_redis,
    ),
}
