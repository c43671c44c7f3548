"""The exception tree answers: was it applied?"""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

import cache
from cache import errors
from cache.database.jobs.values import Failure
from cache.errors import (
    CacheError,
    CodecError,
    ConfigError,
    ConnectionLostError,
    IndeterminateError,
    NoQuorumError,
    NotLeaderError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    RejectedError,
    ResultLostError,
    UnavailableError,
    WrongTypeError,
)


def _all_errors() -> list[type[BaseException]]:
    return [
        value
        for value in vars(errors).values()
        if isinstance(value, type)
        and value.__module__ == errors.__name__
        and value is not errors.Fatal
    ]


@pytest.mark.parametrize("error", _all_errors())
def test_every_error_is_a_cache_error(error: type[BaseException]) -> None:
    """One `except CacheError` catches all that the library raises on purpose."""
    assert issubclass(error, CacheError)


@pytest.mark.parametrize(
    "error", [NotOwnerError, NotLeaderError, NoQuorumError, OverloadedError, UnavailableError]
)
def test_error_says_not_applied(error: type[CacheError]) -> None:
    """`RejectedError`: not applied, safe to retry."""
    assert issubclass(error, RejectedError)


@pytest.mark.parametrize("error", [OperationTimeoutError, ConnectionLostError, ResultLostError])
def test_error_says_maybe_applied(error: type[CacheError]) -> None:
    """`IndeterminateError`: may have been applied."""
    assert issubclass(error, IndeterminateError)


@pytest.mark.parametrize("error", _all_errors())
def test_no_error_is_both_rejected_and_indeterminate(error: type[BaseException]) -> None:
    """The two answers exclude each other."""
    assert not (issubclass(error, RejectedError) and issubclass(error, IndeterminateError))


@pytest.mark.parametrize(
    ("error", "builtin"),
    [
        (ConfigError, ValueError),
        (CodecError, ValueError),
        (WrongTypeError, TypeError),
        (OperationTimeoutError, TimeoutError),
        (ConnectionLostError, ConnectionError),
    ],
)
def test_error_is_caught_by_the_builtin_users_know(
    error: type[CacheError], builtin: type[Exception]
) -> None:
    """Code written against the standard library's exceptions keeps working."""
    assert issubclass(error, builtin)


def test_the_package_exports_every_error() -> None:
    """An error that is defined elsewhere is a detail of an exported one, or never leaves the library."""
    defined = {one.__name__ for one in _all_errors()}
    direct = {
        node.name
        for path in Path(cache.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ClassDef) and "CacheError" in map(ast.unparse, node.bases)
    }

    assert all(getattr(cache, name) is getattr(errors, name) for name in defined)
    assert defined <= set(cache.__all__)
    assert direct - defined == {"FencedError"}  # A worker drops the run that it has lost.


def test_the_docstring_shows_the_tree() -> None:
    tree, shown, above = errors.__doc__.split("\n\n")[1], {}, {}
    for line in tree.splitlines():
        depth = len(line) - len(line.lstrip())
        for name in re.findall(r"[A-Z]\w+", line):
            shown[name], above[depth] = above.get(depth - 4, "Exception"), name

    assert shown == {
        one.__name__: one.__bases__[0].__name__ for one in (*_all_errors(), errors.Fatal)
    }


@pytest.mark.parametrize(
    "kind", [cache.Fatal, cache.TooLargeError, cache.UsageError, cache.KeyConflictError]
)
def test_a_failure_that_the_first_release_stored_keeps_its_class(kind: type[Exception]) -> None:
    stored = replace(Failure.of(kind("no")), module="cache.database.jobs.errors", bases=())

    assert type(stored.rebuild()) is kind
