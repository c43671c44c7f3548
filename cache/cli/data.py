"""`cache get`, `set`, `delete`, `incr` and `keys PATTERN`: entries, through any member."""

from __future__ import annotations

import base64
import json
import sys
from typing import Any

import click

from cache.cli.options import (
    Target,
    json_option,
    map_option,
    target_options,
    ttl_argument,
    ttl_option,
)
from cache.cli.outcome import NOT_FOUND, fail, say, say_json
from cache.cli.requests import call_member


@click.command()
@click.argument("key")
@map_option
@json_option
@target_options
def get(key: str, map_name: str | None, *, as_json: bool, target: Target) -> None:
    """Print the value of KEY; exit with 1 if it is absent.

    Text and bytes are printed unchanged, other values as JSON. With --json everything is JSON, with bytes
    as {"base64": …}, sets as arrays, and dates, decimals and the like as text. A terminal gets control
    characters escaped.
    """
    found = _call(target, map_name, "get_many", keys=[key])
    if key not in found:
        _fail_as_absent(f"no key {key!r}", target, map_name)
    value = found[key]
    if as_json or not isinstance(value, str | bytes):
        value = json.dumps(_for_json(value), ensure_ascii=False)
    if sys.stdout.isatty():
        text = value if isinstance(value, str) else value.decode(errors="backslashreplace")
        say(*text.split("\n"))
    else:
        sys.stdout.buffer.write(f"{value}\n".encode() if isinstance(value, str) else value)


def _for_json(value: object) -> object:
    match value:
        case None | str() | int() | float():
            return value
        case bytes():
            return {"base64": base64.b64encode(value).decode()}
        case dict():
            return {
                key if isinstance(key, str | int | None) else str(key): _for_json(item)
                for key, item in value.items()
            }
        case list() | tuple():
            return [_for_json(item) for item in value]
        case set() | frozenset():
            return sorted(map(_for_json, value), key=str)
        case _:
            return value.isoformat() if hasattr(value, "isoformat") else str(value)


@click.command("set")
@click.argument("key")
@click.argument("value")
@map_option
@ttl_option
@click.option("--json", "as_json", is_flag=True, help="VALUE is JSON, not text.")
@target_options
def set_(
    key: str, value: str, map_name: str | None, ttl: str | None, *, as_json: bool, target: Target
) -> None:
    """Store VALUE, text unless --json is given, under KEY."""
    stored: object = value
    if as_json:
        try:
            stored = json.loads(value)
        except ValueError as error:
            raise click.BadParameter(f"not JSON: {error}", param_hint="VALUE") from error
    _call(target, map_name, "set", key=key, value=stored, **ttl_argument(ttl))
    say("ok")


@click.command()
@click.argument("keys", nargs=-1, required=True)
@map_option
@target_options
def delete(keys: tuple[str, ...], map_name: str | None, target: Target) -> None:
    """Remove KEYS and print how many existed; exit with 1 if none did."""
    count = _call(target, map_name, "delete_many", keys=list(keys))
    say(str(count))
    if count == 0:
        _fail_as_absent("none of these keys", target, map_name)


@click.command()
@click.argument("key")
@click.argument("delta", default=1, type=int)
@map_option
@ttl_option
@click.option("--initial", default=0, show_default=True, help="Where an absent key starts.")
@target_options
def incr(
    key: str, delta: int, map_name: str | None, ttl: str | None, initial: int, target: Target
) -> None:
    """Add DELTA (default 1; after "--" if it is negative) to KEY and print the sum."""
    arguments = {"key": key, "delta": delta, "initial": initial, **ttl_argument(ttl)}
    say(str(_call(target, map_name, "incr", **arguments)))


def list_keys(pattern: str, map_name: str | None, *, as_json: bool, target: Target) -> None:
    """Print the keys of a map that match a pattern, one on each line; exit with 1 if none does."""
    found = sorted(_call(target, map_name, "scan", match=pattern), key=str)
    if as_json:
        say_json(_for_json(found))
    elif found:
        say(*map(str, found))
    if not found:
        _fail_as_absent(f"no key matches {pattern!r}", target, map_name)


def _fail_as_absent(keys: str, target: Target, map_name: str | None) -> None:
    remedy = "" if map_name else "; name another map with --map"
    fail(f"{keys} in map {_map_of(target, map_name)!r}{remedy}", NOT_FOUND)


def _map_of(target: Target, map_name: str | None) -> str:
    return map_name or target.app or "default"


def _call(target: Target, map_name: str | None, method: str, **arguments: object) -> Any:
    # Any: the result of the map's method.
    return call_member(
        target, lambda member: member.call(_map_of(target, map_name), method, **arguments)
    )
