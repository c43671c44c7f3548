"""Parses `cluster://` and `client://` URLs, whose options are the fields of `ClusterConfig`.

A new field becomes an option automatically. Fields of nested settings have a prefix:
`limits.memory_bytes_max=1GiB`, `gossip.probe_interval=1s`, `tls.certificate=member.pem`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import MISSING, fields, replace
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import SplitResult, parse_qsl, unquote

from cache.api import Cache
from cache.cluster.client.near_settings import NearCache
from cache.cluster.config import (
    ClusterConfig,
    ConsistentConfig,
    GossipConfig,
    LimitsConfig,
    TlsConfig,
)
from cache.cluster.config.siblings import Siblings
from cache.errors import ConfigError
from cache.features.views import View
from cache.openings.nodes import node_of_host, node_of_worker
from cache.values.durations import DEFAULT
from cache.values.keys import Ttl
from cache.values.options import (
    OBJECT,
    PATH,
    SECONDS,
    TEXT,
    Option,
    choice,
    option_of,
    or_none,
    read_options,
    require_one,
    resolve_secret,
)

if TYPE_CHECKING:
    from cache.cluster.net.environment import Environment

# ruff: noqa: PLC0415  (one host needs neither a member nor a client, whose imports are slow)

SIBLINGS: Final = "siblings"
"""The host name that selects the worker processes of one application on this host."""

PARTS: Final[Mapping[str, type]] = {
    "consistent": ConsistentConfig,
    "gossip": GossipConfig,
    "limits": LimitsConfig,
    "tls": TlsConfig,
}
DISCOVERIES: Final[Mapping[str, str]] = {
    "dns": "DnsPeers",
    "etcd": "EtcdPeers",
    "file": "PeersFile",
}
"""The values of `discovery=`. Each is also the prefix of the options for its class."""

SECRETS: Final = ("secret", "etcd.password", "http_token")
"""Options that may also be given as `…_env` or `…_file`."""

ALIASES: Final[Mapping[str, str]] = {"replicas": "replica_count", "partitions": "partition_count"}
OF_MAP: Final = ("ttl", "serializer", "near_cache")
"""Options of the map, as `Node.map` takes them."""
FROM_PLACE: Final = ("bind", "discovery")
"""Fields that come from the host and port, or from several options."""


Values = dict[str, Any]
"""Option values by name. Their receivers validate them."""


def _discovery(name: str) -> type:
    kind: type = getattr(
        import_module(f"cache.cluster.membership.discovery.{name}"), DISCOVERIES[name]
    )
    return kind


def _options(names: Collection[str] | None = None) -> dict[str, Option]:
    """Return the options. Those of the discoveries load slowly, and are left out if `names` need none."""
    table = {
        "preset": choice("local", "lan", "wan"),
        "ttl": or_none(SECONDS),
        "serializer": OBJECT,
        "near_cache": OBJECT,
        "discovery": choice(*DISCOVERIES),
        "directory": PATH,
    }
    for name in SECRETS:
        table |= {f"{name}_env": TEXT, f"{name}_file": TEXT}
    for field in fields(ClusterConfig):
        if field.name not in FROM_PLACE:
            table[field.name] = option_of(field)
    for prefix, part in (*PARTS.items(), ("near_cache", NearCache)):
        table |= _options_of(prefix, part)
    table |= {alias: table[name] for alias, name in ALIASES.items()}
    for name in DISCOVERIES if names is None or not table.keys() >= {*names} else ():
        table |= _options_of(name, _discovery(name))
    return table


def _options_of(prefix: str, part: type) -> dict[str, Option]:
    return {f"{prefix}.{field.name}": option_of(field) for field in fields(part)}


def from_url(parts: SplitResult, given: Mapping[str, Any]) -> Cache[Any]:
    """Return the cache for a `cluster://` URL and the keyword options `given`.

    Raises:
        ConfigError: see `cache.open`.
    """
    config, map_name, of_map = read_url(parts, given)
    return cache_of(config, map_name, **of_map)


def cache_of(
    config: ClusterConfig,
    name: str,
    *,
    ttl: Ttl = DEFAULT,
    environment: Environment | None = None,
    **of_map: Any,  # Any: the options of `Node.map`
) -> Cache[Any]:
    """Return a map of the store of this host, of this host's member, or of a private member."""
    if config.is_one_host and environment is None:
        from cache.cluster.hosting.host import Host

        host = Host(config, node_of_host)
        return Cache(View(host.maps.open(name, **of_map), ttl), host)
    from cache.cluster.hosting.settings import runs_apart

    if runs_apart(config) and environment is None:
        from cache.cluster.hosting.worker import HostWorker

        worker = HostWorker(config, node_of_worker)
        return Cache(View(worker.maps.open(name, **of_map), ttl), worker)
    from cache.openings.private_member import PrivateMember

    member = PrivateMember(config, name, environment=environment, **of_map)
    return Cache(View(member.handle, ttl), member)


def read_url(parts: SplitResult, given: Mapping[str, Any]) -> tuple[ClusterConfig, str, Values]:
    """Return the configuration, the name of the map and the map's options. See `from_url`."""
    names = [*given, *(name for name, _ in parse_qsl(parts.query, keep_blank_values=True))]
    values = read_options("cluster", parts.query, given, _options(names))
    place, map_name = _place(parts)
    of_map = _resolve_parts(values, place)
    for alias, name in ALIASES.items():
        if alias in values:
            require_one("cluster", values, alias, name)
            values[name] = values.pop(alias)
    is_local = isinstance(place.get("discovery"), Siblings) and not values.get("peers")
    preset = values.pop("preset", "local" if is_local else "lan")
    return _config(preset, {**values, **place}), map_name, of_map


def client_from_url(parts: SplitResult, given: Mapping[str, Any]) -> Cache[Any]:
    """Return the cache for a `client://` URL and the keyword options `given`.

    Raises:
        ConfigError: see `cache.open`.
    """
    from cache.cluster.client.client import ClusterClient
    from cache.cluster.client.opening import ClientOpening

    values = read_options("client", parts.query, given, client_options())
    names = [unquote(name) for name in parts.path.split("/")[1:]]
    if len(names) != 1 or not names[0]:
        form = "write client://HOST:PORT,HOST:PORT/MAP, or client:///MAP with a discovery"
        raise ConfigError(f"client://{parts.netloc}{parts.path}: needs one map; {form}")
    _check_map_name(names[0])
    of_map = _resolve_parts(values, values)
    for prefix, part in (("tls", TlsConfig), ("limits", LimitsConfig)):
        if own := _take(values, prefix):
            held = values.get(prefix)
            values[prefix] = _made(prefix, part, own) if held is None else replace(held, **own)
    seeds = [place for place in parts.netloc.split(",") if place]
    client, ttl = ClusterClient(seeds, **values), of_map.pop("ttl", DEFAULT)
    return Cache(View(client.maps.handle(names[0], **of_map), ttl), ClientOpening(client))


def client_options() -> dict[str, Option]:
    """Return the options that apply to a client."""
    from cache.cluster.client.client import SETTINGS as CLIENT_SETTINGS

    secrets = [name for name in SECRETS if name != "http_token"]
    roots = (*CLIENT_SETTINGS, *secrets, *OF_MAP, *DISCOVERIES)
    known = {*roots, "discovery", *(f"{name}_{how}" for name in secrets for how in ("env", "file"))}
    return {
        name: option
        for name, option in _options().items()
        if name in known or (name.partition(".")[0] in roots and "." in name)
    }


def _resolve_parts(values: Values, place: Values) -> Values:
    """Resolve secrets and discovery. Remove the map's options from `values` and return them."""
    of_map: Values = {name: values.pop(name) for name in OF_MAP if name in values}
    if near := _take(values, "near_cache"):
        held = of_map.get("near_cache")
        of_map["near_cache"] = NearCache(**near) if held is None else replace(held, **near)
    _resolve_several_secrets(values)
    for name in SECRETS:
        resolve_secret("cluster", values, name)
    _resolve_discovery(values, place)
    return of_map


def _resolve_several_secrets(values: Values) -> None:
    """Replace `secret_env=OLD,NEW` in `values` with the tuple of those secrets."""
    variables = values.get("secret_env")
    if not isinstance(variables, str) or "," not in variables:
        return
    require_one("cluster", values, "secret", "secret_env", "secret_file")
    sources = [{"secret_env": one.strip()} for one in values.pop("secret_env").split(",")]
    for source in sources:
        resolve_secret("cluster", source)
    values["secret"] = tuple(source["secret"] for source in sources)


def from_config(config: object, given: Mapping[str, Any]) -> Cache[Any]:
    """Return a cache for the map `given["map"]`, on a node with `config`.

    Raises:
        ConfigError: `config` is not a `ClusterConfig`, or the map's name is missing.
    """
    if not isinstance(config, ClusterConfig):
        raise ConfigError(f"cache.open takes a URL or a ClusterConfig, not {type(config).__name__}")
    options = dict(given)
    name = TEXT.read("map", options.pop("map", None))
    if not isinstance(name, str):
        raise ConfigError('map: a ClusterConfig needs the name of a map beside it, as map="users"')
    table = {name: option for name, option in _options(OF_MAP).items() if name in OF_MAP}
    values = read_options("cluster", "", options, table)
    _check_map_name(name)
    return cache_of(config, name, **values)


def _place(parts: SplitResult) -> tuple[Values, str]:
    """Return the configuration fields that the host and port determine, and the name of the map."""
    form = "write cluster://HOST:PORT/MAP, or cluster://siblings/APP"
    names = [unquote(name) for name in parts.path.split("/")[1:]]
    if "," in parts.netloc:
        raise ConfigError(
            f"cluster://{parts.netloc}: a member has one address; the others are peers="
        )
    if parts.hostname == SIBLINGS and parts.port is None:
        if not 1 <= len(names) <= 2:
            raise ConfigError("cluster://siblings: write cluster://siblings/APP, or …/APP/MAP")
        _check_map_name(names[-1])
        return {"discovery": Siblings(names[0])}, names[-1]
    if not parts.hostname or parts.port is None:
        raise ConfigError(f"cluster://{parts.netloc}: needs host and port; {form}")
    if len(names) != 1 or not names[0]:
        raise ConfigError(f"cluster://{parts.netloc}{parts.path}: needs one map; {form}")
    _check_map_name(names[0])
    return {"bind": parts.netloc}, names[0]


def _check_map_name(name: str) -> None:
    if not 1 <= len(name) <= 128:
        raise ConfigError(f"map name {name!r}: must be 1 to 128 characters")


def _resolve_discovery(values: Values, place: Values) -> None:
    """Build the discovery from its options in `values`, and store it in `place`."""
    given = values.pop("discovery", None)
    own = {name: _take(values, name) for name in DISCOVERIES}
    for name, options in own.items():
        if options and name != given:
            option = f"{name}.{next(iter(options))}"
            raise ConfigError(f"cluster://: {option} needs discovery={name} beside it")
    siblings, directory = place.get("discovery"), values.pop("directory", None)
    if directory is not None and not isinstance(siblings, Siblings):
        raise ConfigError(f"cluster://: directory= is the folder of cluster://{SIBLINGS}/APP")
    if isinstance(siblings, Siblings):
        place["discovery"] = replace(siblings, directory=directory)
    if given is None:
        return
    if siblings is not None:
        raise ConfigError(f"cluster://{SIBLINGS}: is a discovery already; leave out discovery=")
    place["discovery"] = (
        _made(given, _discovery(given), own[given]) if isinstance(given, str) else given
    )


def _take(values: Values, prefix: str) -> Values:
    """Remove the options that begin with `prefix` and a dot, and return them without the prefix."""
    names = [name for name in values if name.startswith(f"{prefix}.")]
    return {name.removeprefix(f"{prefix}."): values.pop(name) for name in names}


def _config(preset: str, values: Values) -> ClusterConfig:
    """Return the preset with `values` applied. Dotted names change nested settings."""
    base = getattr(ClusterConfig, preset)()
    for prefix, part in PARTS.items():
        if own := _take(values, prefix):
            held = values.get(prefix, getattr(base, prefix))
            values[prefix] = _made(prefix, part, own) if held is None else replace(held, **own)
    config: ClusterConfig = getattr(ClusterConfig, preset)(**values)
    return config


def _made(prefix: str, part: type, own: Values) -> Any:  # Any: an instance of `part`
    try:
        return part(**own)
    except TypeError:
        required = [field.name for field in fields(part) if field.default is MISSING]
        needed = ", ".join(f"{prefix}.{name}" for name in required)
        raise ConfigError(f"cluster://: {prefix} needs {needed}") from None
