"""Cron expressions and their ticks. Pure."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Self
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from cache.errors import ConfigError

SHORTHANDS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The names of schedules in crontab(5)."""

FIELDS: Final = {"second": 60, "minute": 60, "hour": 24, "day": 31, "month": 12, "weekday": 7}


@dataclass(frozen=True, slots=True)
class Tick:
    """The argument of a task that `App.cron` schedules."""

    at: datetime
    """The scheduled time, in the schedule's time zone."""
    missed: int = 0
    """Number of earlier ticks that this one replaces, because no worker ran or the task was still busy.
    The count stops at 100,000.
    """


@dataclass(frozen=True, slots=True)
class Schedule:
    """A cron expression in a time zone."""

    when: str
    zone: ZoneInfo

    @classmethod
    def parse(cls, when: str, tz: str) -> Self:
        """Return a schedule, or raise `ConfigError` if the zone is unknown or the expression impossible."""
        try:
            zone = ZoneInfo(tz)
        except (LookupError, ValueError, TypeError, OSError):
            raise ConfigError(
                f"tz={tz!r}: unknown time zone; write a name such as 'Europe/Berlin', and install tzdata if"
                " the system has no zones"
            ) from None
        schedule = cls(SHORTHANDS.get(when.strip(), when) if isinstance(when, str) else when, zone)
        try:
            next(schedule.after(0.0))
        except (CronSimError, StopIteration, AttributeError) as error:
            remedy = "write minute, hour, day, month and weekday, as in '0 3 * * *'"
            if "day-of-week" in str(error):
                remedy += (
                    "; weekdays run from sun (0) to sat (6), so write 'fri-sat,sun' for 'fri-sun'"
                )
            raise ConfigError(
                f"when={when!r}: {str(error) or 'it never ticks'}; {remedy}"
            ) from None
        for text, (name, size) in zip(
            reversed(schedule.when.split()), reversed(FIELDS.items()), strict=False
        ):
            if any(int(step) > size for step in re.findall(r"/(\d+)", text)):
                raise ConfigError(
                    f"when={when!r}: a step of the {name} is at most {size}, because cron counts within the"
                    " field; use a larger field, or a workflow that sleeps"
                )
        return schedule

    def after(self, instant: float) -> Iterator[datetime]:
        """Yield the ticks after a wall time. A fixed time ticks once on a day that skips or repeats it."""
        start = datetime.fromtimestamp(instant - 60, self.zone)
        seconds = sorted(CronSim(self.when, start).seconds)
        # cronsim applies that rule only to five fields, and may begin in the past in a repeated hour.
        for minute in CronSim(" ".join(self.when.split()[-5:]), start):
            ticks = (minute.replace(second=second) for second in seconds)
            yield from (tick for tick in ticks if tick.timestamp() > instant)

    def latest(self, tick: datetime, instant: float) -> datetime:
        """Return the last tick up to a wall time, in logarithmic time. `tick` is any tick up to that time."""
        starts = range(int(tick.timestamp()) - 1, int(instant))
        count = bisect_right(starts, instant, key=lambda one: next(self.after(one)).timestamp())
        return next(self.after(starts[count - 1]))
