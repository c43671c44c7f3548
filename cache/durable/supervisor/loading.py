"""Imports the application, in the supervisor and in each child."""

from __future__ import annotations

import dataclasses
import importlib
import logging
import pkgutil
import re
from typing import Any, Final

from cache.durable.app import App
from cache.durable.bridge import Bridge
from cache.durable.supervisor.messages import WorkerSettings
from cache.durable.sync import SyncApp
from cache.errors import ConfigError
from cache.runtime.background import IS_INSPECTED

LOG_FORMAT: Final = "%(asctime)s %(levelname)s [%(process)d] %(name)s %(message)s"


def load(settings: WorkerSettings) -> App:
    """Return the app, which is not running even if its module starts it. Log to stderr unless it logs."""
    previous = IS_INSPECTED.set(True)
    try:
        app: App = pkgutil.resolve_name(settings.loader)(*settings.arguments)
    finally:
        IS_INSPECTED.reset(previous)
    Bridge(app).close()  # A `submit` during the import has started it.
    queues, tags = settings.queues or app.config.queues, settings.tags or app.config.tags
    configure(app, threads_max=settings.threads, queues=queues, tags=tags)
    logging.basicConfig(level=settings.log_level.upper(), format=LOG_FORMAT)
    return app


def configure(app: App, **changes: Any) -> None:  # Any: the fields of `AppConfig`
    """Change the settings of an app that is not running."""
    app.config = app._session.config = dataclasses.replace(app.config, **changes)


def import_app(target: str) -> App:
    """Return the `App`, or that of the `SyncApp`, which `module:name` names.

    Raises:
        ConfigError: there is none. Any error of the module's own code passes, with its traceback.
    """
    if not re.fullmatch(r"\w[\w.-]*(:\w+)?", target):
        raise ConfigError(f"{target!r} names no app; write MODULE:NAME, such as shop.jobs:app")
    module, _, name = target.partition(":")
    try:
        found = getattr(importlib.import_module(module), name or "app", None)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        text = f"cannot import {module}: {error}; run this in the application's folder"
        raise ConfigError(text) from None
    except Exception as error:
        if type(error).__name__ in ("ImproperlyConfigured", "AppRegistryNotReady"):
            error.add_note(f"With Django, run `manage.py cache_worker {target}`.")
        raise
    app = found.app if isinstance(found, SyncApp) else found
    if not isinstance(app, App):
        raise ConfigError(
            f"{module}:{name or 'app'} is no App or SyncApp; write MODULE:NAME of one"
        )
    return app
