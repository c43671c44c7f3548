"""`Workers`: selects the workers of a task by their properties."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from cache.errors import require

LABEL_COUNT_MAX: Final = 64
LABEL_LENGTH_MAX: Final = 256
PRIORITY_MAX: Final = 100
WEIGHT_MAX: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Workers:
    """Selects the workers that may execute a task: `@app.task(on=Workers(tags=["gpu"]))`.

    A worker must meet all conditions. `Workers()` selects every worker. A run waits until a selected worker
    has a free slot.

    Raises:
        ConfigError: a condition is malformed.
    """

    names: Sequence[str] = ()
    """The worker's `AppConfig.worker_name` is one of these. An empty list selects every worker."""
    excluded: Sequence[str] = ()
    """Its name is none of these."""
    tags: Sequence[str] = ()
    """Its `AppConfig.tags` include all of these."""
    resources: Mapping[str, int] = field(default_factory=dict)
    """The amounts of its `AppConfig.resources` that a run occupies while it executes."""

    def __post_init__(self) -> None:
        for name in ("names", "excluded", "tags"):
            object.__setattr__(self, name, check_labels(name, getattr(self, name)))
        object.__setattr__(self, "resources", check_resources(self.resources))


def check_labels(what: str, labels: object) -> tuple[str, ...]:
    """Return the labels in order, or raise `ConfigError` unless they are a few short texts."""
    rule = f"must be a list of up to {LABEL_COUNT_MAX} texts of 1 to {LABEL_LENGTH_MAX} characters"
    require(isinstance(labels, Collection) and not isinstance(labels, str), what, labels, rule)
    assert isinstance(labels, Collection)
    is_valid = all(isinstance(one, str) and 0 < len(one) <= LABEL_LENGTH_MAX for one in labels)
    require(is_valid and len(labels) <= LABEL_COUNT_MAX, what, labels, rule)
    return tuple(sorted(set(labels)))


def check_resources(resources: object) -> dict[str, int]:
    """Return a copy in the order of the names, or raise `ConfigError` unless all amounts are positive."""
    is_valid = isinstance(resources, Mapping) and all(
        type(amount) is int and 0 < amount < 2**63 for amount in resources.values()
    )
    rule = "must map names to whole numbers of at least 1, as in {'cpu': 4}"
    require(is_valid, "resources", resources, rule)
    assert isinstance(resources, Mapping)
    return {name: resources[name] for name in check_labels("resources", resources)}


def check_priority(priority: object) -> None:
    """Raise `ConfigError` unless `priority` is valid."""
    is_valid = type(priority) is int and abs(priority) <= PRIORITY_MAX
    rule = f"must be a whole number from -{PRIORITY_MAX} to {PRIORITY_MAX}"
    require(is_valid, "priority", priority, rule)
