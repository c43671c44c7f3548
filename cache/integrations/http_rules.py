"""Decides which responses a shared HTTP cache stores and serves. Pure. Source: RFC 9111."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

Headers = Sequence[Sequence[bytes]]

STORED_STATUSES: Final = (200, 203, 300, 301, 308, 404, 410)
DIRECTIVE: Final = re.compile(r'([\w-]+)(?:=("[^"]*"|[^,\s]*))?')


def lines(headers: Headers, name: str) -> list[bytes]:
    """Return each value of the header with this lower-case name."""
    wanted = name.encode("latin-1")
    return [value for key, value in headers if key.lower() == wanted]


def field(headers: Headers, name: str) -> str:
    """Return the joined values of the header with this lower-case name, or "" if it is absent."""
    return b",".join(lines(headers, name)).decode("latin-1")


def number(text: str) -> int:
    """Return the number in a header, or 0 if it is malformed."""
    return int(text) if text.isdecimal() and len(text) < 12 else 0


def directives(headers: Headers) -> dict[str, str]:
    """Parse `Cache-Control`. The first of two equal directives wins."""
    found = DIRECTIVE.findall(field(headers, "cache-control").lower())
    return {name: value.strip('"') for name, value in reversed(found)}


def vary(response: Headers) -> list[str]:
    """Return the names of the request headers that select this response."""
    return sorted(field(response, "vary").lower().replace(",", " ").split())


def lifetime(status: int, response: Headers) -> int:
    """Return the age in seconds at which a response becomes stale, or 0 if it must not be stored.

    Unlike in the RFC, `max-age` alone is not enough, because any request header may identify a user.
    """
    control = directives(response)
    if (
        status not in STORED_STATUSES
        or control.keys().isdisjoint({"public", "s-maxage"})
        or control.keys() & {"private", "no-store", "no-cache"}
        or field(response, "set-cookie")
        or "*" in vary(response)
    ):
        return 0
    return number(control.get("s-maxage", control.get("max-age", "")))


def is_bypassing(request: Headers) -> bool:
    """Return whether only the application can serve a request. A body is not part of the key."""
    names = ("range", "if-match", "if-unmodified-since", "transfer-encoding")
    has_body = field(request, "content-length") not in ("", "0")
    return has_body or "no-store" in directives(request) or any(field(request, n) for n in names)


def is_fresh_enough(request: Headers, *, age: float, left: float) -> bool:
    """Return whether a request accepts a stored response."""
    control = directives(request)
    if "no-cache" in control or left < number(control.get("min-fresh", "")):
        return False
    return "max-age" not in control or age < number(control["max-age"])


def is_unmodified(request: Headers, response: Headers) -> bool:
    """Return whether the client has this response already. Source: RFC 9110 §13.1.2."""
    if known := field(request, "if-none-match"):
        tags = re.findall(r'"[^"]*"', known)
        return known == "*" or field(response, "etag").removeprefix("W/") in tags
    return "" != field(request, "if-modified-since") == field(response, "last-modified")
