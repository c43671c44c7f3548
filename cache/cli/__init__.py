"""The command line. `commands.py` lists the commands."""


def main() -> None:
    """Run the command line, and exit with its code."""
    from cache.cli.commands import cli

    cli(prog_name="cache")
