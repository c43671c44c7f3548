"""Decides which test files get the marker `documented`: those that import only documented names of `cache`.

Such tests are the specification, and stay when the code behind the names is replaced. The rule reads text
instead of syntax trees. That is fast, and also covers the programs that a test runs from a string.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
PACKAGE_ROOT: Final = Path(str(files("cache"))).parent
"""Differs from `ROOT` when the tests run on an installed wheel."""

MODULES: Final = re.compile(
    r"cache(\.(cluster(\.telemetry)?|durable|errors|integrations(\.\w+)?"
    r"|testing(\.(history|linearizability|models|proxy(\.api)?))?))?"
)
"""The modules that the user's pages show. All their public names count."""

PACKAGES: Final = ("cache", "cache.cluster", "cache.durable", "cache.testing")
"""The packages of the API reference. A name in their `__all__` also counts where it is defined."""

ALIASES: Final = frozenset({"cache.values.keys.Key", "cache.values.keys.Ttl"})
"""Types that the reference shows in signatures."""

_IMPORT: Final = re.compile(
    r"from ((?:cache|tests)\b[\w.]*) import (\([^)]*\)|[\w, *]+)"
    r"|(?<!\w )import ((?:cache|tests)\b[\w.]*)"
)
_NOISE: Final = re.compile(r"#.*|\bas \w+")


def is_documented(path: Path) -> bool:
    """Return whether a file imports from `cache`, and only documented names.

    A file that imports nothing from `cache` is judged by the modules of `tests` that it imports.
    """
    seen, waiting, uses_cache = {path}, [path], False
    while waiting:
        verdict, helpers = _imports_of(waiting.pop())
        if verdict is False:
            return False
        if verdict:
            uses_cache = True
        else:
            waiting += helpers - seen
            seen |= helpers
    return uses_cache


@cache
def _imports_of(path: Path) -> tuple[bool | None, set[Path]]:
    """Return whether a file's imports of `cache` are documented (None without any), and its helpers."""
    verdict, helpers = None, set[Path]()
    for module, name in _imported(path.read_text("utf-8")):
        if module.startswith("tests"):
            helpers.update(filter(None, [_file_of(f"{module}.{name}") or _file_of(module)]))
        elif not (verdict := _is_public(module, name)):
            break
    return verdict, helpers


def _imported(text: str) -> Iterator[tuple[str, str]]:
    """Yield (module, name). The name is empty for an `import` of a whole module."""
    for match in _IMPORT.finditer(text):
        module, names, whole = match.groups()
        if whole:
            yield whole.rstrip("."), ""
        else:
            yield from ((module, name) for name in re.findall(r"\w+|\*", _NOISE.sub("", names)))


@cache
def _is_public(module: str, name: str) -> bool:
    path = f"{module}.{name}"
    if path in ALIASES or MODULES.fullmatch(path):
        return True
    if any(f"{module}.".startswith(f"{one}.") and name in _exports_of(one) for one in PACKAGES):
        return True
    is_private = name.startswith("_") and not name.endswith("__")
    return bool(MODULES.fullmatch(module)) and not is_private and not _file_of(path)


@cache
def _exports_of(package: str) -> frozenset[str]:
    path = _file_of(package)
    assert path is not None, package
    listed = path.read_text("utf-8").partition("\n__all__ = [")[2].partition("]")[0]
    return frozenset(re.findall(r'"(\w+)"', listed))


@cache
def _file_of(module: str) -> Path | None:
    if module.endswith("."):
        return None
    root = ROOT if module.startswith("tests") else PACKAGE_ROOT
    path = root.joinpath(*module.split("."))
    return next(
        (one for one in (path.with_suffix(".py"), path / "__init__.py") if one.is_file()), None
    )
