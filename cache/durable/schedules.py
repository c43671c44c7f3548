"""`Schedules`: lists the cron schedules, and adds, pauses and removes them at run time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from cache.database.config import check_name
from cache.database.jobs.cron import Schedule
from cache.database.jobs.duties import AddSchedule, PauseSchedule, RemoveSchedule
from cache.database.jobs.queries import ReadDuties
from cache.database.jobs.rows import ScheduleRecord
from cache.database.jobs.statuses import ScheduleStatus
from cache.database.schedules import describe_schedules
from cache.durable.options import NO_OPTIONS
from cache.durable.session import Session
from cache.durable.tasks import BaseTask
from cache.errors import UsageError, require


class Schedules:
    """The schedules of an application, as `app.schedules`. No method is a step, and each can be repeated."""

    def __init__(self, session: Session) -> None:
        self._session = session

    async def add(
        self,
        name: str,
        when: str,
        task: BaseTask[..., Any],  # Any: its result is not used.
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
        *,
        tz: str = "UTC",
    ) -> None:
        """Submit `task` with these arguments at each tick, by the rules of `App.cron`.

        It replaces an added schedule of the same name. The id of each run ends in `name::TIME`.

        Raises:
            ConfigError: the expression or the zone is unknown, or `App.cron` declares this name.
            CodecError: an argument cannot be stored.
        """
        require(isinstance(task, BaseTask), "task", task, "must be declared with @app.task")
        require(isinstance(args, list | tuple), "args", args, "must be a list or a tuple")
        if task._options is not NO_OPTIONS:
            raise UsageError(
                f"{task.name}.options(…) applies only to submit; declare them with the task"
            )
        schedule, limit = Schedule.parse(when, tz), self._session.config.payload_bytes_max
        arguments = task._spec.signature.encode(tuple(args), kwargs or {}, limit)
        task._spec.submit(
            str(name), arguments, is_keyed=True
        )  # It raises now, and not at each tick.
        record = ScheduleRecord(
            check_name("name", name), task.name, schedule.when, tz, 0.0, arguments=arguments
        )
        async with self._session.visit() as client:
            await client.call(AddSchedule(record))

    async def pause(self, name: str) -> bool:
        """Stop the ticks of any schedule, also across deploys; return False if there is none of this name."""
        async with self._session.visit() as client:
            return await client.call(PauseSchedule(check_name("name", name), is_paused=True))

    async def resume(self, name: str) -> bool:
        """Undo `pause`, without the ticks that it skipped; return False if there is none of this name."""
        async with self._session.visit() as client:
            return await client.call(PauseSchedule(check_name("name", name), is_paused=False))

    async def remove(self, name: str) -> bool:
        """Remove a schedule; return False if there is none of this name.

        Raises:
            ConfigError: `App.cron` declares it.
        """
        async with self._session.visit() as client:
            return await client.call(RemoveSchedule(check_name("name", name)))

    async def list(self) -> list[ScheduleStatus]:
        """Return the schedules that were added, or that a worker has ever declared, by name."""
        async with self._session.visit() as client:
            return await describe_schedules(client, (await client.call(ReadDuties())).schedules)
