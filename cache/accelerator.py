"""Chooses between the pure Python and the compiled version of a module.

`cache.compiling` compiles the modules in `SOURCES`. A compiled module's name contains the digest of its
source, so an outdated build never shadows a changed source. Builds for other Python versions are ignored too,
because their file suffix differs.
"""

from __future__ import annotations

import hashlib
import importlib
import os
import sys
from pathlib import Path
from types import ModuleType
from typing import Final, NamedTuple

SOURCES: Final = ("cache.cluster.replication.owned_reads",)
"""Modules that can be compiled."""

PURE_VARIABLE: Final = "CACHEGRID_PURE"
"""Environment variable that disables compiled modules when set to "1"."""

FOLDER: Final = "_compiled"
"""The folder of compiled modules in this package."""

DIGEST_CHARACTERS: Final = 16

TOO_NEW: Final = (3, 12)
"""First Python version that uses no compiled modules. Awaited reads would be slower there, and compiled
coroutines raise a `DeprecationWarning` when they are cancelled (docs/internals/decisions/0013)."""


class Choice(NamedTuple):
    """The chosen version of a module."""

    module: ModuleType
    is_compiled: bool
    reason: str
    """Explains why the module is not compiled; empty if it is."""


def choose(name: str, python: tuple[int, int] = sys.version_info[:2]) -> Choice:
    """Import the compiled module `name` if it is available, enabled and faster, or else the pure one."""
    # This setting is an environment variable because modules are chosen at import time, before any
    # configuration exists.
    if os.environ.get(PURE_VARIABLE, "") not in ("", "0"):
        return Choice(importlib.import_module(name), False, f"{PURE_VARIABLE} is set")
    if python >= TOO_NEW:
        return Choice(importlib.import_module(name), False, too_new(python))
    try:
        compiled = compiled_name(name, source_of(name).read_bytes())
    except OSError as error:  # Only bytecode is installed, or a zip archive.
        return Choice(importlib.import_module(name), False, f"no source to compare with: {error}")
    try:
        return Choice(importlib.import_module(f"cache.{FOLDER}.{compiled}"), True, "")
    except ModuleNotFoundError:
        reason = "not compiled, or from another source or for another Python"
    except ImportError as error:
        reason = f"the compiled module does not load: {error}"
    return Choice(importlib.import_module(name), False, reason)


def too_new(python: tuple[int, int]) -> str:
    """Return the reason why this Python version uses no compiled modules."""
    return f"on Python {python[0]}.{python[1]} awaited reads would be slower compiled; use one below 3.12"


def source_of(name: str) -> Path:
    """Return the file of a module of this package."""
    return Path(__file__).parent.joinpath(*name.split(".")[1:]).with_suffix(".py")


def compiled_name(name: str, source: bytes) -> str:
    """Return the name, without package, that a module has when it was compiled from `source`."""
    digest = hashlib.sha256(source).hexdigest()[:DIGEST_CHARACTERS]
    return f"{name.rpartition('.')[2]}_{digest}"
