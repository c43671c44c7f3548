"""The option `per`, which names the arguments that tell the tenants of a task apart."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from string import Formatter

from cache.database.jobs.values import Signature, digest_of
from cache.errors import ConfigError, require


def fields_of(per: str) -> list[list[str]]:
    """Return the parameter and the attributes in each field of a template."""
    return [name.split(".") for _, name, _, _ in Formatter().parse(per) if name is not None]


def check_per(per: object, function: Callable[..., object]) -> None:
    """Raise `ConfigError` unless `per` is a template over the parameters of a function."""
    parameters = list(inspect.signature(function).parameters)
    known = ", ".join(parameters) or "none"
    rule = f"must name parameters in braces, such as '{{tenant}}'; there are {known}"
    try:
        fields = fields_of(per) if isinstance(per, str) else []
    except ValueError:
        fields = []
    require(bool(fields) and all(one[0] in parameters for one in fields), "per", per, rule)


def tenant_of(per: str, signature: Signature, arguments: bytes) -> str:
    """Return a hash of the tenant of a call. It is the same in a process that lacks the classes."""
    values = []
    for parameter, *attributes in fields_of(per):
        try:
            value = signature.plain_argument(arguments, parameter)
            for attribute in attributes:
                value = value[attribute]
        except (KeyError, TypeError, IndexError):
            field = ".".join([parameter, *attributes])
            raise ConfigError(f"per={per!r}: this call has no {field}; pass it") from None
        values.append(ascii(str(value)))
    return f"{digest_of(*values):016x}"
