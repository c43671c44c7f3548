"""Lets a package import its public names on first use."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module


def lazily(
    package: str, names_by_module: Mapping[str, str]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return the `__getattr__` and the `__dir__` of a package.

    `names_by_module` maps modules below `cache` to names with blanks between them. "a=b" exports b as a.
    """
    homes = {
        name.partition("=")[0]: (f"cache.{module}", name.rpartition("=")[2])
        for module, names in names_by_module.items()
        for name in names.split()
    }
    known = vars(sys.modules[package])

    def load(name: str) -> object:
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        module, own_name = homes[name]
        known[name] = getattr(import_module(module), own_name)
        return known[name]

    return load, lambda: sorted({*known, *homes})
