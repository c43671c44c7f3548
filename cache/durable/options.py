"""`SubmitOptions`: the checked arguments of `Task.options`, and the submit that they describe."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Self

import msgspec

from cache.database.client import DatabaseClient
from cache.database.config import check_count, check_name, check_queue, instant, limit_of, seconds
from cache.database.jobs.placement import Workers, check_priority
from cache.database.jobs.requests import Submit
from cache.database.jobs.values import digest_of
from cache.durable.context import Carried
from cache.errors import ConfigError, require

# Any: the options as a user has given them.

EXCLUSIONS: Final = (
    ("key", "unique", "a key is one run for good, and unique is one until it starts"),
    ("delay", "debounce", "each sets the start of the run"),
    (
        "connection",
        "unique",
        "unique needs a lock, which your transaction would keep from all workers",
    ),
)


@dataclass(frozen=True, slots=True)
class SubmitOptions:
    """See `Task.options`. None stands for an option that was not given."""

    key: str | None = None
    unique: str | None = None
    delay: float | datetime | None = None
    debounce: float | None = None
    expires: float | datetime | None = None
    queue: str | None = None
    priority: int | None = None
    on: Workers | None = None
    retries: int | None = None
    timeout: float | None = None
    deadline: float | None = None
    connection: object = None
    on_commit: bool | None = None

    def with_changes(self, **given: Any) -> Self:
        """Return these options with the given ones that are not None, or raise `ConfigError`."""
        changes = {name: _checked(name, it) for name, it in given.items() if it is not None}
        new = replace(self, **changes)
        for one, other, reason in EXCLUSIONS:
            if getattr(new, one) is not None and getattr(new, other) is not None:
                raise ConfigError(f"{one} and {other}: {reason}; give one of them")
        return new

    @property
    def is_for_submit(self) -> bool:
        """Whether one of them means nothing to a step."""
        own = self.key, self.unique, self.delay, self.debounce, self.expires, self.connection
        return any(one is not None for one in own)

    @property
    def is_directed(self) -> bool:
        """Whether one of them applies only to a step that is a run of its own."""
        return any(one is not None for one in (self.on, self.priority, self.queue))

    def applied_to(self, submit: Submit, client: DatabaseClient, carried: Carried) -> Submit:
        """Return a plain submit with these options, or raise `ConfigError` if they contradict."""
        if self.debounce is not None and self.unique is None:
            raise ConfigError("debounce needs unique=, which names the calls that become one")
        now, start = client.clock.wall(), self.delay if self.debounce is None else self.debounce
        at, delay = (start.timestamp(), 0.0) if isinstance(start, datetime) else (0.0, start or 0.0)
        end = self.expires
        expires = end.timestamp() - now if isinstance(end, datetime) else end
        if expires is not None and (wait := max(delay, at - now)) > 0 and expires <= wait:
            raise ConfigError(
                f"expires={end}: it counts from the submit, and the run starts only after {wait:g} s;"
                " give it more time than its delay or debounce"
            )
        unique = self.unique and carried.scoped(self.unique)
        unique = unique and f"{digest_of(submit.task, submit.queue, unique):016x}"
        own = {
            "retries": self.retries,
            "timeout": self.timeout,
            "expires": expires,
            "unique": unique,
        }
        given = {name: value for name, value in own.items() if value is not None}
        return msgspec.structs.replace(
            submit,
            delay=delay,
            at=at,
            extras=msgspec.structs.replace(submit.extras, **given) if given else submit.extras,
            nonce=0 if self.key is None else client.rng.getrandbits(62) + 1,
        )


NO_OPTIONS: Final = SubmitOptions()


def _checked(name: str, value: Any) -> Any:
    match name:
        case "key" | "unique":
            return check_name(name, value)
        case "delay" | "expires" if isinstance(value, datetime):
            instant(name, value)
        case "delay" | "debounce":
            return seconds(name, value)
        case "expires" | "timeout" | "deadline":
            return limit_of(name, value)
        case "queue":
            return check_queue(value)
        case "priority":
            check_priority(value)
        case "retries":
            check_count(name, value, 0)
        case "on":
            require(isinstance(value, Workers), name, value, "must be Workers(…)")
        case "on_commit":
            require(isinstance(value, bool), name, value, "must be True or False")
        case _:
            pass
    return value
