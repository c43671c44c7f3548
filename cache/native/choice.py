"""Chooses between the compiled core and its twins in Python.

A function or class marked with `@twin` is the reference, and stays beside its feature. The C sources in this
folder implement the same name with the same results. The compiled core is used if it was built from exactly
these sources, unless `CACHEGRID_PURE=1` is set. See docs/internals/decisions/0013-compiled-core.md.
"""

from __future__ import annotations

import importlib
import os
import warnings
from collections.abc import Callable
from types import ModuleType
from typing import Final, TypeVar

from cache.native.sources import sources_digest

T = TypeVar("T", bound=Callable[..., object])

PURE_VARIABLE: Final = "CACHEGRID_PURE"
"""Environment variable that disables the compiled core. The choice precedes any configuration."""


def load() -> ModuleType | None:
    """Return the compiled core, or None if it is missing. A stale or broken one also causes a warning."""
    try:
        core = importlib.import_module("cache.native._core")
    except ModuleNotFoundError:
        return None
    except ImportError as error:
        problem = f"does not load ({error})"
    else:
        if sources_digest() in (core.SOURCES_DIGEST, None):
            return core
        problem = "was built from other sources"
    remedy = "run `python -m cache.native.building`"
    warnings.warn(f"the compiled core {problem} and is not used; {remedy}", RuntimeWarning, 1)
    return None


_CORE: Final = load() if os.environ.get(PURE_VARIABLE, "") in ("", "0") else None

accelerated: Final = _CORE is not None
"""Whether this process uses the compiled core."""

REFERENCES: Final[dict[str, Callable[..., object]]] = {}
"""The Python side of each twin that has been imported, by name. Tests compare it with the C side."""


def twin(reference: T) -> T:
    """Replace a function or class with its namesake in the compiled core, if that is in use."""
    REFERENCES[reference.__name__] = reference
    chosen: T = reference if _CORE is None else getattr(_CORE, reference.__name__)
    return chosen
