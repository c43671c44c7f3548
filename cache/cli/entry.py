"""The entry point of the console script, which names the extra to install if libraries are missing."""

from __future__ import annotations

import sys
from typing import NoReturn


def main() -> NoReturn:
    """Run the command line and exit with its code."""
    try:
        import click  # noqa: F401  (checks that it is installed)
        import rich  # noqa: F401
    except ModuleNotFoundError:
        print(
            "cache: the command line needs two more libraries: pip install 'cachegrid[cli]'",
            file=sys.stderr,
        )
        raise SystemExit(2) from None
    from cache.cli.commands import cli

    cli(prog_name="cache")
    raise SystemExit(0)  # Not reached: click exits by itself.
