"""Durable work without a broker: background tasks, cron, singletons, workflows and entities."""

from cache.database.config import AppConfig
from cache.database.jobs.cron import Tick
from cache.database.jobs.placement import Workers
from cache.database.jobs.rows import RunState, Why
from cache.database.jobs.statuses import (
    Progress,
    RunStatus,
    ScheduleStatus,
    SingletonStatus,
    StepStatus,
)
from cache.durable.app import App
from cache.durable.check import Difference
from cache.durable.declaring import TaskOptions
from cache.durable.entities import Entities, Entity, task
from cache.durable.ready import (
    CommandError,
    CommandResult,
    HttpClientError,
    HttpError,
    HttpResponse,
    http,
    shell,
)
from cache.durable.reports import Report
from cache.durable.runs import Run, Runs
from cache.durable.schedules import Schedules
from cache.durable.steps import (
    call_id,
    emit,
    first,
    gather,
    now,
    progress,
    restart,
    signal,
    sleep,
    token,
    version,
)
from cache.durable.sync import SyncApp
from cache.durable.sync_runs import SyncRun
from cache.durable.tasks import BlockingTask, Task
from cache.errors import (
    Fatal,
    KeyConflictError,
    MovedError,
    RunCancelledError,
    TaskFailedError,
    TooLargeError,
    UnknownRunError,
    UsageError,
)

__all__ = [
    "App",
    "AppConfig",
    "BlockingTask",
    "CommandError",
    "CommandResult",
    "Difference",
    "Entities",
    "Entity",
    "Fatal",
    "HttpClientError",
    "HttpError",
    "HttpResponse",
    "KeyConflictError",
    "MovedError",
    "Progress",
    "Report",
    "Run",
    "RunCancelledError",
    "RunState",
    "RunStatus",
    "Runs",
    "ScheduleStatus",
    "Schedules",
    "SingletonStatus",
    "StepStatus",
    "SyncApp",
    "SyncRun",
    "Task",
    "TaskFailedError",
    "TaskOptions",
    "Tick",
    "TooLargeError",
    "UnknownRunError",
    "UsageError",
    "Why",
    "Workers",
    "call_id",
    "emit",
    "first",
    "gather",
    "http",
    "now",
    "progress",
    "restart",
    "shell",
    "signal",
    "sleep",
    "task",
    "token",
    "version",
]
