"""Identifies the modules, classes and objects that are part of a key."""

from __future__ import annotations

import functools
import inspect
import secrets
import sys
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType, MethodType
from typing import Any, Final

from cache.decorator.bytecode import described
from cache.errors import CodecError
from cache.values.bounds import CONTAINERS
from cache.values.records import record_class
from cache.values.sharing import slots_of

SCRIPTS: Final = ("__main__", "__mp_main__")
"""The module names of a script, and of the same script in a worker of `multiprocessing`."""
PROMPT: Final = "__main__@"
"""The prefix of the module name that a notebook or an interactive prompt has in keys."""
MODEL_STATE: Final = ("__pydantic_extra__", "__pydantic_private__", "__pydantic_fields_set__")


def module_name(name: str, namespace: Mapping[str, Any] | None = None) -> str:  # Any: globals
    """Return a module's name in keys. A script uses its import name, or else its file."""
    if name not in SCRIPTS:
        return name
    namespace = namespace or vars(sys.modules[name])
    imported: str = getattr(namespace.get("__spec__"), "name", name)
    if imported not in SCRIPTS:
        return imported
    if (file := namespace.get("__file__")) is None or str(file).startswith("<"):
        # Jupyter and VS Code name the notebook. A prompt has only its folder.
        notebook = namespace.get("__vsc_ipynb_file__") or namespace.get("__session__")
        return PROMPT + _script_name(notebook or ".")
    return _script_name(file)


def import_name(function: Callable[..., object]) -> str:
    """Return the name under which a function's module is imported, also if it runs as a script here."""
    name = getattr(function, "__module__", None) or ""
    if name not in SCRIPTS:
        return name
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    imported: str = getattr(namespace.get("__spec__"), "name", name)
    return Path(namespace.get("__file__") or "").stem if imported in SCRIPTS else imported


@functools.cache
def _script_name(file: str | Path) -> str:
    return ascii(str(Path(file).resolve()))


def random_name() -> str:
    """Return a name that nothing else has in a key."""
    return f"@{secrets.token_hex(8)}"


def unique_class_name(kind: type) -> str:
    """Return a class's module and qualified name. Raises `CodecError` if other classes may have them."""
    module, name = kind.__module__, kind.__qualname__
    found: object = sys.modules.get(module)
    if getattr(found, name, None) is kind:  # Hits pass here, and most classes are not nested.
        return f"{module_name(module)}.{name}"
    for part in name.split("."):
        found = getattr(found, part, None)
    if found is not kind:
        raise CodecError(
            f"is {kind.__qualname__}, a class that cannot be imported by its name "
            "(define it at module level)"
        )
    return f"{module_name(module)}.{name}"


def state_of(value: object) -> dict[str, object] | None:
    """Return the attributes of a record or a named tuple, and None for what only equals itself."""
    kind: Any = type(value)  # Any: its attributes are looked up first.
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        names = kind._fields
    elif (record := record_class(kind)) is None or isinstance(
        value, (*CONTAINERS, str, bytes, int, float)
    ):
        return None
    elif record.is_model:
        names = MODEL_STATE
    elif kind.__eq__ is not object.__eq__ or is_frozen(kind):
        names = record.attributes.values()
    else:
        return None
    state = {name: getattr(value, name, None) for name in names}
    for name, item in getattr(value, "__dict__", {}).items():  # Subclasses add attributes.
        if name not in state and not any(
            isinstance(vars(base).get(name), functools.cached_property) for base in kind.__mro__
        ):
            state[name] = item
    return slots_of(value) | state


def is_frozen(kind: type) -> bool:
    """Return whether this is a frozen dataclass."""
    return bool(getattr(getattr(kind, "__dataclass_params__", None), "frozen", False))


def attributes_of(value: object) -> dict[str, object]:
    """Return the attributes of an instance, those in slots included."""
    return slots_of(value) | dict(getattr(value, "__dict__", {}))


class Definition:
    """The code of a function and of its wrappers, their captured values, and its `CachedSettings.storage`."""

    def __init__(self, function: Any, storage: object) -> None:  # Any: attributes of any callable
        self._storage = storage
        layers = [function]
        while hasattr(layers[-1], "__wrapped__"):
            layers.append(layers[-1].__wrapped__)
        namespace = getattr(layers[-1], "__globals__", {})
        self._module_spec = namespace.get("__spec__")
        """Identifies one import of the function's module."""
        self._file = _script_name(namespace.get("__file__") or ".")
        """Distinguishes modules of one name, such as plugins. Equal code may read other globals."""
        parts: list[object] = [self._file]
        for layer in layers:
            parts += (type(layer), getattr(layer, "__code__", None))
            if layer is not function:  # The outermost defaults are part of each key.
                parts += getattr(layer, "__defaults__", None) or ()
                parts += (getattr(layer, "__kwdefaults__", None) or {}).values()
            for cell in getattr(layer, "__closure__", None) or ():
                with suppress(ValueError):  # The cell is still empty.
                    parts.append(cell.cell_contents)
            is_plain = layer is layers[-1] and isinstance(layer, (FunctionType, MethodType))
            if not is_plain and not hasattr(type(layer), "cache_info"):
                for name, item in attributes_of(layer).items():
                    if not name.startswith("__"):
                        parts += (name, item)
        self._parts = [part for part in parts if not any(part is layer for layer in layers)]
        # A proxy, such as a wrapper from `wrapt`, hides its own state, so it equals only itself.
        self._parts += [layer for layer in layers if layer.__class__ is not type(layer)]

    def is_same(self, other: Definition) -> bool:
        """Return whether both functions certainly do the same."""
        if self._storage != other._storage or len(self._parts) != len(other._parts):
            return False
        return all(map(_is_same_part, self._parts, other._parts))

    def is_reload_of(self, other: Definition) -> bool:
        """Return whether the functions come from two imports of one file."""
        return self._file == other._file and self._module_spec is not other._module_spec


def _is_same_part(a: object, b: object) -> bool:
    if isinstance(a, CodeType) and isinstance(b, CodeType):
        return a is b or described(a) == described(b)
    return a is b or (type(a) is type(b) and type(a) in (str, int, float) and a == b)


class Instances:
    """Gives objects random names, because Python reuses an `id`. It does not keep the objects alive."""

    def __init__(self) -> None:
        self._names: dict[int, tuple[str, object]] = {}
        """The name of each live object, and the weak reference that removes the name, by `id`."""

    def get(self, instance: object) -> str | None:
        """Return the name of `instance`, if it has one."""
        known = self._names.get(id(instance))
        return None if known is None else known[0]

    def add(self, instance: object) -> str:
        """Return the name of `instance`. Raises `TypeError` if it allows no weak reference."""
        address = id(instance)
        reference = weakref.ref(instance, functools.partial(self._names.pop, address))
        return self._names.setdefault(address, (random_name(), reference))[0]
