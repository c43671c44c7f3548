"""The command line. `commands.py` lists the commands."""

from cache.cli.entry import main

__all__ = ["main"]
