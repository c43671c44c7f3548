"""`manage.py cache_worker`: `cache worker` for a Django project."""

from __future__ import annotations

from argparse import ArgumentParser
from importlib import import_module
from importlib.util import find_spec
from typing import Any  # Django passes the options as keywords.

import django
from django.apps import apps
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.db import connections
from django.utils.module_loading import autodiscover_modules

from cache.durable import App
from cache.durable.supervisor.loading import configure, import_app
from cache.durable.supervisor.messages import WorkerSettings, memory_size, names_in
from cache.durable.supervisor.supervisor import supervise
from cache.errors import CacheError, ConfigError
from cache.integrations import django_tasks
from cache.runtime.background import IS_INSPECTED
from cache.runtime.system.machine import processor_count


class Command(BaseCommand):
    """Runs the supervisor."""

    help = (
        "Execute the tasks of django.tasks, or those of an App or a SyncApp, in worker processes."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("target", nargs="?", default="", metavar="MODULE:NAME", help="An App or a SyncApp.")
        add("--backend", default="", help="The entry of TASKS; by default, 'default'.")
        add("--queue", action="append", default=[], help="Execute only this queue; repeatable.")
        add("--tags", action="append", default=[], help="A tag for on=Workers(…); repeatable.")
        add("--processes", type=count, default=processor_count(), help="One for each processor.")
        add("--threads", type=count, default=1, help="Blocking tasks at once in each process: 1.")
        add("--memory-max", type=memory_size, help="Replace a process above this, such as 512MiB.")
        add("--log-level", choices=["debug", "info", "warning", "error"], default="info")

    def execute(self, *args: Any, **options: Any) -> Any:
        previous = IS_INSPECTED.set(
            True
        )  # The system checks import modules that may start the app.
        try:
            return super().execute(*args, **options)
        finally:
            IS_INSPECTED.reset(previous)

    def handle(self, *_: str, **options: Any) -> None:
        target, queues = options["target"], names_in(options["queue"])
        if options["tags"] and not target:
            raise CommandError(
                "--tags applies to MODULE:NAME; select the work of TASKS with --queue"
            )
        chosen = WorkerSettings(
            loader=f"{__name__}:find_app",
            arguments=[target, options["backend"], *(() if target else queues)],
            queues=queues if target else [],
            tags=names_in(options["tags"]),
            processes=options["processes"],
            threads=options["threads"],
            memory_bytes_max=options["memory_max"],
            log_level=options["log_level"],
        )
        IS_INSPECTED.set(False)
        try:
            code = supervise(chosen)
        except CacheError as error:
            raise CommandError(error) from None
        if code:
            raise SystemExit(code)


def count(text: str) -> int:
    """Return a whole number of at least 1, or raise `ValueError`."""
    if (number := int(text)) < 1:
        raise ValueError(text)
    return number


def find_app(target: str, alias: str, *queues: str) -> App:
    """Set Django up, import the `tasks` module of each installed app, and return the app to execute."""
    if target and alias:
        raise ConfigError(f"--backend applies to TASKS; leave it out, or {target}")
    if not apps.ready:
        django.setup()
    autodiscover_modules("tasks")
    app = import_app(target) if target else _app_of_backend(alias or "default", queues)
    connections.close_all()  # This thread makes no further query.
    return app


def _app_of_backend(alias: str, queues: tuple[str, ...]) -> App:
    backend = None
    if find_spec("django.tasks") is not None and alias in settings.TASKS:
        backend = import_module("django.tasks").task_backends[alias]
    if backend is None or not isinstance(backend, django_tasks.Backend):
        raise ConfigError(
            f"TASKS[{alias!r}] is no cache.integrations.django_tasks.Backend; set that, or name an app,"
            " as in `cache_worker shop.jobs:app`"
        )
    app: App = backend.jobs.app
    if unknown := set(queues) - backend.queues:
        raise ConfigError(f"--queue {min(unknown)}: add it to the QUEUES of TASKS[{alias!r}]")
    if queues:
        configure(app, tags=queues)
    return app
