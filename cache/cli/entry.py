"""The entry point of the console script. Importing a module of this package loads no command."""

from __future__ import annotations

import atexit
import gc
import sys


def main() -> None:
    """Run the command line, and exit with its code."""
    if sys.argv[1:2] not in (["node"], ["worker"]):
        # The others spend their time on imports, and a fifth of that on looking for garbage.
        gc.set_threshold(200_000, 1, 1)
        atexit.register(gc.freeze)
    from cache.cli.commands import cli

    cli(prog_name="cache")
