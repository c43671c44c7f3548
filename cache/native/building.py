"""Compiles the core for the running Python: `python -m cache.native.building`, or `./task compile`.

It needs a C compiler and Python's headers, and reads `CC` and `CFLAGS`. The compiler must be GCC or Clang,
for a 64-bit Unix.
"""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cache.errors import ConfigError
from cache.native.sources import FOLDER, sources_digest

FILE_NAME: Final = f"_core{sysconfig.get_config_var('EXT_SUFFIX')}"

FLAGS: Final = ("-std=c11", "-O2", "-Wall", "-Wextra", "-fPIC", "-fvisibility=hidden")


def build(folder: Path = FOLDER, flags: Sequence[str] = ()) -> Path:
    """Compile the core into `folder` and return its file, which is replaced atomically.

    Raises:
        ConfigError: the compiler or Python's headers are missing, the compiler reported an error, or this
            Python is free-threaded.
    """
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        raise ConfigError("cannot compile the core for a free-threaded Python; it needs the GIL")
    compiler = os.environ.get("CC") or "cc"
    is_apple = sys.platform == "darwin"
    with tempfile.TemporaryDirectory(dir=folder, suffix=".tmp") as scratch:
        made = Path(scratch, FILE_NAME)
        command = [
            *shlex.split(compiler),
            *FLAGS,
            *(["-bundle", "-undefined", "dynamic_lookup"] if is_apple else ["-shared"]),
            *shlex.split(os.environ.get("CFLAGS", "")),
            *shlex.split(os.environ.get("ARCHFLAGS", "")),  # cibuildwheel sets it on macOS.
            "-fno-fast-math",  # Times to live need infinity and NaN, whatever CFLAGS says.
            *flags,
            f"-I{sysconfig.get_path('include')}",
            f'-DSOURCES_DIGEST="{sources_digest()}"',
            *map(str, sorted(FOLDER.glob("[!.]*.c"))),
            f"-o{made}",
        ]
        try:
            subprocess.run(command, check=True)  # noqa: S603  # The user chooses the compiler.
        except (OSError, subprocess.CalledProcessError) as error:
            remedy = "it needs a C compiler and the headers of Python"
            raise ConfigError(f"cannot compile the core with {compiler}; {remedy}") from error
        return made.replace(folder / FILE_NAME)


def is_current() -> bool:
    """Return whether the core in this package loads and was built from the present sources."""
    check = "from cache.native.choice import load; raise SystemExit(not load())"
    command = [sys.executable, "-c", check]  # A damaged core may crash the process that loads it.
    return subprocess.run(command, capture_output=True, check=False).returncode == 0  # noqa: S603


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m cache.native.building")
    parser.add_argument(
        "--strict", action="store_true", help="always compile, and fail on a warning"
    )
    arguments = parser.parse_args()
    if arguments.strict or not is_current():
        try:
            build(flags=["-Werror"] if arguments.strict else [])
        except (ConfigError, OSError) as error:
            parser.exit(1, f"{error}\n")


if __name__ == "__main__":
    main()
