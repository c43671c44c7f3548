"""The entry point of the console script. Importing a module of this package loads no command."""

from __future__ import annotations


def main() -> None:
    """Run the command line, and exit with its code."""
    from cache.cli.commands import cli

    cli(prog_name="cache")
