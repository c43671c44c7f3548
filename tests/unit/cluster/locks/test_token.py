"""A fencing token leaves the process as a number."""

from __future__ import annotations

from cache.cluster import LockToken


def test_a_token_is_written_as_its_digits() -> None:
    token = LockToken(42)

    assert ("42", "42", "<LockToken 42>") == (str(token), f"{token}", repr(token))
