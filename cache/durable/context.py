"""`Carried`: takes context variables and the trace of a submitter to the worker of its run."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final

from cache.database.jobs.rows import IN_HANDLER, RunRow
from cache.database.jobs.values import PLAIN, digest_of
from cache.errors import ConfigError

# Any: the values of the application's variables.
# ruff: noqa: PLC0415  (OpenTelemetry is an extra, and is used only where the application has imported it)

VALUE_BYTES_MAX: Final = 16_384

_IN_HANDLER: Final[ContextVar[bool]] = ContextVar(IN_HANDLER)

TRACING: Final = "opentelemetry.trace"


class Carried:
    """The context variables that one app has named."""

    def __init__(self) -> None:
        self.variables: dict[str, ContextVar[Any]] = {IN_HANDLER: _IN_HANDLER}
        self.scopes_keys: dict[str, bool | None] = {IN_HANDLER: False}
        """Whether each tells calls with the same key apart. None if the application has not said it."""

    def values(self) -> dict[str, bytes]:
        """Encode the variables that are set here, or raise `CodecError`."""
        context, encoded = copy_context(), {}
        for name, variable in self.variables.items():
            if variable in context:
                what = f"the context variable {name}"
                encoded[name] = PLAIN.encode(context[variable], what, VALUE_BYTES_MAX)
        return encoded

    def scoped(self, key: str) -> str:
        """Return a `key` or `unique` for the current context, or raise `ConfigError` if that is ambiguous."""
        for name, scopes in self.scopes_keys.items():
            if scopes is None:
                raise ConfigError(
                    f"this submit has a key or unique, and the app carries {name}; say whether calls with"
                    " different values of it are different calls: app.carry(…, scopes_keys=True) as for a"
                    " tenant, or scopes_keys=False as for a request id"
                )
        scope = sorted(one for one in self.values().items() if self.scopes_keys[one[0]])
        return f"{key}@{digest_of(scope):016x}" if scope else key

    def context(self, values: Mapping[str, bytes]) -> Context:
        """Return a context that has only these values."""
        context = Context()
        for name, encoded in values.items():
            if name in self.variables:
                context.run(self.variables[name].set, PLAIN.decode(encoded))
        return context


def trace_headers() -> dict[str, str]:
    """Return the headers that continue the current trace, if there is one."""
    headers: dict[str, str] = {}
    if (
        TRACING in sys.modules
        and sys.modules[TRACING].get_current_span().get_span_context().is_valid
    ):
        from opentelemetry.propagate import inject

        inject(headers)
    return headers


def span_of(run: RunRow) -> AbstractContextManager[None]:
    """Return a block that is a span, in the trace of a run's submitter if that has one."""
    return _span(run) if TRACING in sys.modules else nullcontext()


@contextmanager
def _span(run: RunRow) -> Iterator[None]:
    from opentelemetry import context, trace

    if headers := run.details.extras.trace:
        from opentelemetry.propagate import extract

        context.attach(extract(headers))  # The execution has a context of its own.
    attributes = {"messaging.system": "cachegrid", "messaging.message.id": run.id}
    kind = trace.SpanKind.CONSUMER
    span = trace.get_tracer("cachegrid").start_span(run.task, kind=kind, attributes=attributes)
    context.attach(trace.set_span_in_context(span))
    try:
        yield
    except Exception as error:  # Its text may quote a user's values.
        span.set_status(trace.StatusCode.ERROR, type(error).__name__)
        raise
    finally:
        span.end()
