"""Keeps a Django project's tests away from the caches of its running site, and all tests from its jobs.

The rule is applied where a URL is opened, because modules open caches before a test runner sets anything up.
"""

from __future__ import annotations

import atexit
import inspect
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final  # Any: options, as `cache.open` takes them
from urllib.parse import SplitResult, parse_qsl

from cache.runtime.system.machine import IS_POSIX

# ruff: noqa: PLC0415  (only tests need these modules)

VARIABLE: Final = "CACHE_TEST_DIRECTORY"
"""Passes the folder of a test run to the processes that it starts. With `off`, URLs mean what they say."""

JOBS_VARIABLE: Final = "CACHE_TEST_JOBS"
"""The same for the jobs of tests whose caches are the real ones."""

KEPT: Final = ("ttl", "serializer", "setup", "maps", "stores")
"""The options that shape what a program sees. The others concern places, ports and capacity."""

PLACES: Final = ("directory", "prefix", "db")
"""The options that tell two caches with one address apart."""


def folder_of_tests() -> str | None:
    """Return the folder for the caches of this test run or of its parallel worker; None outside tests."""
    return _folder(VARIABLE, _is_test_run)


def folder_of_test_jobs() -> str | None:
    """Act like `folder_of_tests` for jobs, and also under pytest and unittest without Django."""
    if os.environ.get(VARIABLE) == "off":
        return None
    return folder_of_tests() or _folder(JOBS_VARIABLE, _has_test_runner)


def _has_test_runner() -> bool:
    main = vars(sys.modules["__main__"])
    is_script = "unittest" in sys.modules and Path(main.get("__file__") or "").match("test*.py")
    is_command = "PYTEST_VERSION" in os.environ or main.get("__package__") == "unittest"
    return is_command or is_script or is_called_by_unittest()


def is_called_by_unittest() -> bool:
    """Return whether this thread is inside a test. Nothing shows earlier that a script will run any."""
    frame = inspect.currentframe() if "unittest" in sys.modules else None
    while frame is not None and frame.f_globals.get("__name__") != "unittest.suite":
        frame = frame.f_back
    return frame is not None


def _folder(variable: str, is_test_run: Callable[[], bool]) -> str | None:
    folder = os.environ.get(variable)
    if folder == "off" or not (folder or is_test_run()):
        return None
    if not folder:
        import tempfile

        folder = tempfile.mkdtemp(prefix="cachegrid-test-")
        atexit.register(_remove, folder, os.getpid())
    if (worker := _worker()) and Path(folder).name != worker:
        folder = str(Path(folder, worker))
    os.environ[variable] = folder
    return folder


def stand_in(
    parts: SplitResult, options: Mapping[str, Any], folder: str
) -> tuple[SplitResult, dict[str, Any]]:
    """Return the URL and the options of a cache on this host, below `folder`, that replaces a shared one."""
    import hashlib

    given = dict(parse_qsl(parts.query)) | dict(options)
    place = repr([parts.netloc, *(str(given.get(option)) for option in PLACES)])
    own = Path(folder, hashlib.sha256(place.encode()).hexdigest()[:8])
    own.mkdir(mode=0o700, parents=True, exist_ok=True)
    name = parts.path.strip("/").replace("/", "-") or "default"
    path = parts.path if parts.netloc == "siblings" else f"/test/{name}"
    kept: dict[str, Any] = {option: given[option] for option in KEPT if option in given}
    if IS_POSIX and ("resp_bind" in given or parts.scheme.startswith(("redis", "valkey"))):
        kept["resp_bind"] = "127.0.0.1:0"  # `get_redis_connection` opens it, and no call does.
    url = SplitResult("cluster", "siblings", path, "", "")
    return url, kept | {"directory": str(own), "data_dir": str(own / "data")}


def _is_test_run() -> bool:
    if "django.conf" not in sys.modules:
        return False
    if "pytest_django" in sys.modules and "PYTEST_VERSION" in os.environ:
        # It loads the settings first, if the project has any.
        return (
            "DJANGO_SETTINGS_MODULE" in os.environ or sys.modules["django.conf"].settings.configured
        )
    if sys.argv[1:2] == ["test"] and "django.core.management" in sys.modules:
        return True
    return _is_runner_active()


def _is_runner_active() -> bool:
    """Return whether Django's `setup_test_environment` is in force, whichever command has called it."""
    return (
        hasattr(sys.modules.get("django.core.mail"), "outbox")
        and "django.test.runner" in sys.modules
    )


def _worker() -> str | None:
    if not any(argument.startswith("--parallel") for argument in sys.argv):
        # A process that a test starts inherits the variable, and the folder with it.
        return os.environ.get("PYTEST_XDIST_WORKER") if "xdist" in sys.modules else None
    from multiprocessing import current_process

    name = current_process().name
    return name if "PoolWorker" in name else None


def _remove(folder: str, owner: int) -> None:
    import shutil

    if os.getpid() == owner:  # A forked child inherits the hook.
        shutil.rmtree(folder, ignore_errors=True)
