"""Starts the process of a host's member, detached from the worker."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.hosting.files import LOCK, STDERR, MemberFiles
from cache.cluster.hosting.settings import Summary, name_of_app
from cache.errors import ConfigError
from cache.runtime.threads import thread_library

SCRIPT: Final = Path(__file__).with_name("member.py")

DETACH_TIMEOUT: Final = 20.0
"""Seconds in which Python must start. It usually takes 20 ms."""


def launch(config: ClusterConfig, summary: Summary, files: MemberFiles, patience: float) -> None:
    """Start a process that becomes the member if it gets the lock within `patience` seconds.

    The process has its own session, and none of the worker's descriptors. Its settings come through a pipe,
    because other users can read a command line.

    Raises:
        ConfigError: the process cannot be started.
    """
    if thread_library() == "gevent":  # It can wait for a process only there.
        from cache.runtime.greenlets import check_main_thread  # noqa: PLC0415  # It imports gevent.

        check_main_thread()
    search_path = [str(Path(entry).absolute()) for entry in sys.path]
    settings = pickle.dumps((config.with_changes(stores={}, setup=None), summary, files.place))
    given = search_path, str(files.folder / LOCK), patience, settings
    # A `sitecustomize` on that path belongs to the application, and may patch the whole process.
    variables = {name: text for name, text in os.environ.items() if name != "PYTHONPATH"}
    try:
        with (files.folder / STDERR).open("ab") as output:
            subprocess.run(  # noqa: S603  # The arguments are this package's.
                [_python(), "-P", SCRIPT, name_of_app(config)],
                input=pickle.dumps(given),
                stdout=output,
                stderr=output,
                cwd="/",
                env=variables,
                start_new_session=True,
                timeout=DETACH_TIMEOUT,
                check=True,
            )
    except subprocess.CalledProcessError as error:
        raise cannot_start(files.last_output() or str(error)) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise cannot_start(str(error)) from error


def cannot_start(reason: str) -> ConfigError:
    """Return the error for a member's process that does not come up."""
    return ConfigError(
        f"the process of this host's member cannot be started ({reason}); run `cache node --url URL`"
        " with the application's URL, as the same user on this host"
    )


def _python() -> Path:
    """Return this environment's interpreter. Under uWSGI or Apache, `sys.executable` is the server."""
    own, name = Path(sys.executable or ""), "python{}.{}".format(*sys.version_info)
    choices = [Path(prefix, "bin", name) for prefix in (sys.prefix, sys.base_prefix)]
    for path in ([own] if own.name.lower().startswith("python") else []) + choices:
        if os.access(path, os.X_OK):
            return path
    raise FileNotFoundError(f"there is no {choices[0]}")
