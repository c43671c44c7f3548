"""Checks a function and its options, and makes a `TaskSpec` of them."""

from __future__ import annotations

import inspect
from typing import Any, Final, TypedDict

from cache.database.config import Duration, check_count, check_name, check_queue, limit_of, seconds
from cache.database.jobs.declarations import Declaration
from cache.database.jobs.placement import Workers, check_priority
from cache.durable.catalog import TaskSpec, source_digest
from cache.durable.entities import TASK_MARK
from cache.durable.tasks import Task
from cache.durable.tenants import check_per
from cache.errors import ConfigError, UsageError, require
from cache.values.durations import parse_rate

# Any: the application's functions, in this whole module.

_KINDS: Final = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
    inspect.Parameter.VAR_POSITIONAL,
    inspect.Parameter.KEYWORD_ONLY,
    inspect.Parameter.VAR_KEYWORD,
)


class TaskOptions(TypedDict, total=False):
    """The options of `App.task` and `App.cron`."""

    name: str
    """The name under which runs are stored; the function's name by default. Keep it when you rename."""
    retries: int
    """Number of further attempts after an exception; 3 by default."""
    retry_on: type[Exception] | tuple[type[Exception], ...]
    """The classes of exceptions that are retried; all by default. A timeout is a `TimeoutError`."""
    backoff: Duration
    """The pause before the first retry; 1 s by default. It doubles, up to 5 minutes."""
    timeout: Duration | None
    """The limit for one attempt in one worker, including its sleeps; none by default."""
    deadline: Duration | None
    """The limit for a whole run from when it is due, with all its waits and attempts; none by default."""
    version: int
    """The number that `version()` returns in runs that are submitted from now on; 1 by default."""
    queue: str | None
    """A lane that any worker serves. Its runs start in order, and the queues share each worker fairly."""
    concurrency: int | None
    """Number of runs of the queue that execute at once. Without `queue`, the task gets one of its own."""
    rate: str | None
    """Starts of its attempts in all workers together, evenly spaced: "10/s", or "500/hour"."""
    per: str | None
    """Applies `concurrency` and `rate` to each value of some arguments: "{tenant}", or "{order.shop}"."""
    priority: int
    """From -100 to 100; 0 by default. Of the runs that wait for the same slot, a higher one starts first."""
    on: Workers
    """Lets the task run on any of these workers that has a free slot. Such a task makes no steps."""


def spec_of(
    function: Any, options: TaskOptions, concurrency: dict[str, int], *, is_scheduled: bool
) -> TaskSpec:
    """Return the declaration of a task, or raise `ConfigError`."""
    _check_function(function)
    if unknown := options.keys() - TaskOptions.__annotations__.keys():
        known = ", ".join(TaskOptions.__annotations__)
        raise ConfigError(f"{min(unknown)}: no such option of a task; there are {known}")
    name = check_name("name", options.get("name", getattr(function, "__name__", None)))
    queue, limit = options.get("queue"), options.get("concurrency")
    retries, version, per = options.get("retries", 3), options.get("version", 1), options.get("per")
    check_count("retries", retries, 0)
    check_count("version", version, 1)
    check_count("concurrency", 1 if limit is None else limit, 1)
    if queue is not None:
        check_queue(queue)
    if per is not None:
        check_per(per, function)
        has_limit = limit is not None or options.get("rate") is not None
        require(has_limit, "per", per, "divides a limit; give the task a concurrency or a rate")
    on = options.get("on")
    require(isinstance(on, Workers | None), "on", on, "must be Workers(…)")
    check_priority(options.get("priority", 0))
    return TaskSpec(
        name=name,
        function=function,
        code=source_digest(function),
        retries=retries,
        retry_on=_exception_classes(options.get("retry_on", Exception)),
        backoff=seconds("backoff", options.get("backoff", 1.0)),
        timeout=limit_of("timeout", options.get("timeout")),
        deadline=limit_of("deadline", options.get("deadline")),
        per=per,
        version=version,
        queue=queue or (name if limit else None),
        on=on,
        priority=options.get("priority", 0),
        origin="" if "name" in options else _origin(function),
        rate=None if (rate := options.get("rate")) is None else parse_rate(rate),
        has_own_queue=queue is None,
        is_scheduled=is_scheduled,
        concurrency=concurrency,
    )


def spec_from(name: str, declared: Declaration) -> TaskSpec:
    """Return a task that only other processes have the code of."""

    def stand_in(*_args: object, **_kwargs: object) -> None:
        raise UsageError(f"this process lacks the code of {name}; submit the task, or import it")

    kinds = {int(kind): kind for kind in _KINDS}
    vars(stand_in)["__signature__"] = inspect.Signature(
        [
            inspect.Parameter(
                own, kinds[kind], default=... if is_optional else inspect.Parameter.empty
            )
            for own, kind, is_optional in declared.parameters
        ]
    )
    queue, limit = declared.queue, declared.concurrency
    return spec_of(stand_in, {"name": name}, {}, is_scheduled=False).with_changes(
        version=declared.version,
        origin=declared.origin,
        queue=queue,
        concurrency={} if limit is None else {queue: limit},
        per=declared.per,
        deadline=declared.deadline,
        on=Workers() if declared.is_placed else None,
    )


def _exception_classes(given: Any) -> tuple[type[Exception], ...]:
    kinds = tuple(given) if isinstance(given, tuple | list | set) else (given,)
    is_valid = all(isinstance(one, type) and issubclass(one, Exception) for one in kinds)
    require(is_valid, "retry_on", given, "must be a class of exceptions, or a tuple of them")
    require(bool(kinds), "retry_on", given, "names no exception; write retries=0")
    return kinds


def _check_function(function: Any) -> None:
    if (
        not callable(function)
        or inspect.isgeneratorfunction(function)
        or inspect.isasyncgenfunction(function)
    ):
        raise ConfigError(f"{function!r}: a task is a function that returns; options take keywords")
    if isinstance(function, Task):  # It would count as a blocking function.
        raise ConfigError(
            f"{function.name} is a task already; declare another function that calls it"
        )
    if _is_unbound_method(function):
        raise ConfigError(
            f"{function.__qualname__} is a method, and its object cannot be stored; declare a function"
            " that takes the object's id, or write app.task(instance.method), or @task in an Entity"
        )


def _origin(function: Any) -> str:
    """Return the module of a function; "" for a script, which others import under another name."""
    module = str(getattr(function, "__module__", ""))
    return "" if module in ("__main__", "__mp_main__") else module


def _is_unbound_method(function: Any) -> bool:
    """Return whether a function of a class takes `self` or `cls`, without an annotation to store it by."""
    if not inspect.isfunction(function) or hasattr(function, TASK_MARK):
        return False
    scope = function.__qualname__.rpartition(".")[0]
    first = next(iter(inspect.signature(function).parameters.values()), None)
    return (
        scope.rpartition(".")[2].isidentifier()
        and first is not None
        and first.name in ("self", "cls")
        and first.annotation is first.empty
    )
