"""Describes the stored schedules, each with its latest run."""

from __future__ import annotations

from datetime import datetime

from cache.database.client import DatabaseClient
from cache.database.jobs.duties import next_tick
from cache.database.jobs.queries import PAGE_MAX, ReadRuns
from cache.database.jobs.rows import ScheduleRecord
from cache.database.jobs.statuses import RunStatus, ScheduleStatus, statuses_of


async def describe_schedules(
    client: DatabaseClient, records: list[ScheduleRecord]
) -> list[ScheduleStatus]:
    """Return the status of each schedule."""
    ids, runs = [one.run for one in records if one.run], dict[str, RunStatus]()
    for start in range(0, len(ids), PAGE_MAX):
        page = await client.call(ReadRuns(ids[start : start + PAGE_MAX]))
        runs.update({status.id: status for status in statuses_of(page)})
    return [
        ScheduleStatus(
            name=one.name,
            task=one.task,
            when=one.when,
            zone=one.zone,
            is_paused=one.is_paused,
            next=next_tick(one),
            last=runs.get(one.run),
            last_at=datetime.fromisoformat(one.run.rpartition("::")[2]).timestamp()
            if one.run
            else None,
            missed=one.missed,
        )
        for one in records
    ]
