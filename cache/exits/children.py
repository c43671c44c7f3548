"""Tells whether and how `multiprocessing` has started this process, without importing that package."""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any


def complete_module(name: str) -> ModuleType | None:
    """Return the module `name`, or None if it is not imported or a thread is still importing it."""
    module = sys.modules.get(name)
    is_incomplete = getattr(getattr(module, "__spec__", None), "_initializing", False)
    return None if is_incomplete else module


def is_child_exiting() -> bool:
    """Return whether this is a child of `multiprocessing` that has begun to run its finalizers."""
    return (util := child_utilities()) is not None and bool(util.is_exiting())


def child_utilities() -> ModuleType | None:
    """Return `multiprocessing.util` if `multiprocessing` started this process."""
    util = complete_module("multiprocessing.util")
    return util if util is not None and util.process.parent_process() is not None else None


def is_pool_child() -> bool:
    """Return whether this process belongs to a `multiprocessing.Pool` or a `ProcessPoolExecutor`.

    Only its target tells it from the worker of a server such as uvicorn, which is spawned in the same way.
    """
    return _target_module() in ("multiprocessing.pool", "concurrent.futures.process")


def is_uvicorn_worker() -> bool:
    """Return whether the master of uvicorn has started this process."""
    return _target_module().startswith("uvicorn.")


def hypercorn_argument(name: str) -> Any:  # Any: an object of Hypercorn or `multiprocessing`
    """Return an argument with which Hypercorn's master has started this worker; None in any other process."""
    if not _target_module().startswith("hypercorn."):
        return None
    process = sys.modules["multiprocessing.process"].current_process()
    return process._kwargs.get(name)


def _target_module() -> str:
    process = (util := child_utilities()) and util.process.current_process()
    return getattr(getattr(process, "_target", None), "__module__", None) or ""


def call_after_child_import(begin: Callable[[], None]) -> None:
    """Call `begin` before the target of this child of `multiprocessing` runs, if the child still imports.

    Until then, a child that is not forked from its parent knows neither that parent nor its target.
    Python has no hook for this moment, but it discards the provisional process object then.
    """
    process = complete_module("multiprocessing.process")
    if process and hasattr(provisional := process.current_process(), "_inheriting"):
        weakref.finalize(provisional, begin).atexit = False


def call_before_server_forks(leave: Callable[[], None]) -> None:
    """Call `leave` before each fork of this fork server. It needs locks that other fork hooks acquire."""
    import concurrent.futures.thread  # noqa: F401, PLC0415  # The hooks run in reverse order.

    os.register_at_fork(before=lambda: leave() if is_fork_server() else None)


def is_fork_server() -> bool:
    """Return whether this is the process from which the start method `forkserver` forks its children."""
    return (
        is_from_fork_server()
        and sys.modules["multiprocessing.forkserver"]._forkserver._forkserver_alive_fd is None
    )


def is_from_fork_server() -> bool:
    """Return whether this process is a fork server or one of its children."""
    return any("from multiprocessing.forkserver import main;" in word for word in sys.orig_argv)
