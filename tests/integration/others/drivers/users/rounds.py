"""Repeats the `once` of a module until the file `stop` exists, and counts the rounds in a file."""

import asyncio
import importlib
import inspect
import itertools
import sys
from pathlib import Path

module = importlib.import_module(name := sys.argv[1])
with asyncio.Runner() as runner:
    for number in itertools.takewhile(lambda _: not Path("stop").exists(), itertools.count(1)):
        if inspect.iscoroutine(outcome := module.once(number)):
            runner.run(outcome)
        with Path(f"{name}.rounds").open("a") as rounds:
            rounds.write(".")
        runner.run(asyncio.sleep(0.05))
