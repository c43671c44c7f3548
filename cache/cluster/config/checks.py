"""Validators for settings. Each raises a `ConfigError` that names the field, the value and the remedy."""

from __future__ import annotations

import inspect
import ipaddress
from collections.abc import Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any, TypeVar

from cache.cluster.ids import format_address, parse_address
from cache.errors import ConfigError, require
from cache.values.keys import plain_text
from cache.values.options import check_host

T = TypeVar("T")


def make_plain(config: Any) -> None:  # Any: a dataclass
    """Replace subclasses of `str`, `int` and `float` in the fields, because messages cannot encode them."""
    for field in fields(config):
        object.__setattr__(config, field.name, plain(getattr(config, field.name)))


def plain(value: Any) -> Any:  # Any: a setting
    """Return text or a number as its built-in type, and any other value unchanged."""
    if isinstance(value, str):
        return plain_text(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return int(value)
    return float(value) if isinstance(value, float) else value


def make_absolute(config: object, *names: str) -> None:
    """Make the paths in these fields absolute, because the process may change its directory later."""
    for name in names:
        if isinstance(path := getattr(config, name), (str, Path)) and not Path(path).is_absolute():
            try:
                object.__setattr__(config, name, str(Path(path).absolute()))
            except OSError as error:
                raise ConfigError(
                    f"{name}={path!r}: the working directory is gone; give an absolute path"
                ) from error


def require_at_most(config: object, **limits: float) -> None:
    """Check the upper limit of each named field."""
    for name, limit in limits.items():
        value = getattr(config, name)
        require(value <= limit, name, value, f"must not be above {limit}")


def preset(kind: type[T], overrides: Mapping[str, object], **defaults: object) -> T:
    """Create settings from a preset's defaults and the caller's overrides, whose names must exist."""
    known = inspect.signature(kind).parameters
    if unknown := overrides.keys() - known.keys():
        raise ConfigError(f"{min(unknown)}: no such setting; there are {', '.join(sorted(known))}")
    return kind(**{**defaults, **overrides})


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach an address of that host."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_function_path(value: object) -> bool:
    """Return whether a value is "module:function"."""
    if not isinstance(value, str):
        return False
    module, separator, function = value.partition(":")
    return bool(separator) and all(map(str.isidentifier, [*module.split("."), function]))


def check_address(field_name: str, value: object, *, port_required: bool = False) -> None:
    """Check that a value is `host:port`."""
    if not isinstance(value, str):
        raise ConfigError(f"{field_name}={value!r}: must be text, host:port")
    try:
        if len(value.split()) > 1:
            raise ValueError("an address has no space; separate several with commas")
        host, port = parse_address(value)
        check_host(host)
    except ValueError as error:
        raise ConfigError(f"{field_name}={value!r}: {error}") from error
    if port_required and port == 0:
        address = format_address(host, port)
        raise ConfigError(f"{field_name}={address!r}: needs the real port, not 0")


def port_choices(text: str | None) -> range:
    """Return the ports of a range such as "7401-7420", including both ends. None gives an empty range.

    Raises:
        ConfigError: `text` is not a port range.
    """
    if text is None:
        return range(0)
    first, separator, last = text.partition("-") if isinstance(text, str) else ("", "", "")
    whole = all(end.isascii() and end.isdigit() for end in (first, last)) and bool(separator)
    rule = 'must be two ports from 1 to 65535, the lower one first, as "7401-7420"'
    require(whole and 1 <= int(first) <= int(last) <= 65535, "port_range", text, rule)
    return range(int(first), int(last) + 1)
