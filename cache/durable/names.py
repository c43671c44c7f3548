"""Compares the names that stored work and other workers use with those that this code declares. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from cache.database.jobs.queries import Names
from cache.database.jobs.rows import lane_of
from cache.durable.catalog import Catalog
from cache.errors import CodecError


def mismatches(catalog: Catalog, names: Names) -> Iterator[tuple[str, str]]:
    """Yield the log event and the text of each orphan and each clash."""
    lanes = [lane_of(text) for text in names.lanes]
    origins = {(lane.task, lane.origin) for lane in lanes} | {
        (task, terms.origin)
        for offer in names.workers.values()
        for task, terms in offer.tasks.items()
    }
    for task, origin in sorted(origins):
        own = catalog.tasks[task].origin if task in catalog.tasks else ""
        if own and origin and own != origin:
            yield (
                "name_clash",
                (
                    f"the task {task} is {own}.{task} here, but {origin}.{task} in another process, and"
                    f" each takes only its own runs; after a move, write name={task!r}"
                ),
            )
    orphans = {
        (lane.task, lane.version)
        for lane in lanes
        if (lane.task not in catalog.tasks or catalog.tasks[lane.task].version < lane.version)
        and not any(offer.terms(lane) for offer in names.workers.values())
    }
    for task, version in sorted(orphans):
        yield (
            "unknown_task",
            (
                f"runs of {task} (version {version}) wait, but no worker has it; import it, give a renamed"
                f" task name={task!r}, or cancel them"
            ),
        )
    for kind in names.kinds:
        if kind not in catalog.entities:
            yield (
                "unknown_entity",
                (
                    f"entities of {kind} are stored, but this code does not declare it; if the class was"
                    f" renamed, write app.entity(…, name={kind!r})"
                ),
            )
    yield from _stranded_schedules(catalog, names)


def _stranded_schedules(catalog: Catalog, names: Names) -> Iterator[tuple[str, str]]:
    """Yield one mismatch for each task and cause, however many schedules have it."""
    first: dict[str, str] = {}
    for record in names.schedules:
        if (spec := catalog.tasks.get(record.task)) is None:
            first.setdefault(f"this code lacks its task {record.task}", record.name)
            continue
        try:
            spec.signature.decode(record.arguments or b"")
        except CodecError as error:
            first.setdefault(str(error), record.name)
    for cause, name in first.items():
        yield "stranded_schedule", f"the schedule {name} cannot tick here: {cause}; add it again"
