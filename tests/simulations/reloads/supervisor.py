"""Starts and stops the workers of one or more hosts, in an order that a seed chooses."""

from __future__ import annotations

import multiprocessing
import signal
import time
from multiprocessing.process import BaseProcess
from multiprocessing.synchronize import Event
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from tests.ports import free_port
from tests.simulations.reloads import worker

SECRET_VARIABLE: Final = "RELOADS_SECRET"

DEADLINE: Final = 90.0
"""Seconds in which a worker must start or stop."""

STAGGERS: Final = (0.0, 0.0, 0.05, 0.3)
"""Seconds by which one host may follow another."""

FORK: Final = multiprocessing.get_context("fork")


class Layout(NamedTuple):
    """A way to deploy an application: its number of hosts, and the URL on each."""

    host_count: int
    url: str


HOSTS: Final = f"peers={{peers}}&secret_env={SECRET_VARIABLE}"
SIBLINGS: Final = "cluster://siblings/shop?directory={folder}"
FIXED_PORT: Final = "cluster://{address}/shop?dump_dir={folder}"

LAYOUTS: Final = {
    "fixed-port": Layout(1, FIXED_PORT),
    "two-hosts": Layout(2, f"{SIBLINGS}&{HOSTS}&advertise={{address}}"),
    "three-hosts": Layout(3, f"{SIBLINGS}&{HOSTS}&advertise={{address}}"),
    "two-fixed-ports": Layout(2, f"{FIXED_PORT}&{HOSTS}"),
}


class Supervisor:
    """The workers of one run. Each host is a loopback address and a subfolder of `folder`."""

    def __init__(self, layout: Layout, folder: Path, rng: Random) -> None:
        port = free_port("127.0.0.2")
        addresses = [f"127.0.0.{host + 2}:{port}" for host in range(layout.host_count)]
        self._urls = [
            layout.url.format(folder=folder / str(host), address=address, peers=",".join(addresses))
            for host, address in enumerate(addresses)
        ]
        self._journal = folder / "journal"
        self._rng = rng
        self._running: dict[str, dict[BaseProcess, Event]] = {url: {} for url in self._urls}
        self._stopping: list[BaseProcess] = []
        self._failures: list[str] = []

    def run(self, reload_count: int) -> list[str]:
        """Fill the cache and reload its workers `reload_count` times; return the broken promises."""
        try:
            self._start(self._urls[0], fills=True)
            self._wait()
            for url in self._urls:
                self._start(url)
            for _ in range(reload_count):
                self._serve()
                if self._failures or worker.violations(self._journal):
                    break
                if self._rng.random() < 0.25:
                    self._recycle(self._rng.choice(self._urls))
                    continue
                for _ in range(self._rng.choice((1, 1, 2))):  # A second reload overtakes the first.
                    self._reload(overlaps=self._rng.random() < 0.75)
            self._serve()
        finally:
            self._stop_all()
            self._wait()
        return self._failures + worker.violations(self._journal)

    def _serve(self) -> None:
        self._wait()
        time.sleep(self._rng.choice((0.2, 0.5, 1.5)))

    def _recycle(self, url: str) -> None:
        """Replace the oldest worker of a host, which usually has its port."""
        oldest = next(iter(self._running[url]))
        del self._running[url][oldest]
        oldest.terminate()
        self._stopping.append(oldest)
        self._wait()
        self._start(url)

    def _reload(self, *, overlaps: bool) -> None:
        self._stop_all()
        if not overlaps:
            self._wait()
        for url in self._rng.sample(self._urls, len(self._urls)):
            for _ in range(self._rng.randint(1, 4 if len(self._urls) == 1 else 2)):
                self._start(url)
            time.sleep(self._rng.choice(STAGGERS))
        time.sleep(self._rng.uniform(0, 0.4))

    def _start(self, url: str, *, fills: bool = False) -> None:
        is_up = FORK.Event()
        process = FORK.Process(
            target=worker.run, args=(url, self._journal, is_up), kwargs={"fills": fills}
        )
        process.start()
        self._running[url][process] = is_up

    def _stop_all(self) -> None:
        for workers in self._running.values():
            for process in workers:
                process.terminate()
            self._stopping += workers
            workers.clear()
            time.sleep(self._rng.choice(STAGGERS))

    def _wait(self) -> None:
        """Wait until every new worker serves and every old one has ended."""
        for workers in self._running.values():
            for process, is_up in workers.items():
                if not is_up.wait(DEADLINE):
                    self._failures.append(f"worker {process.pid} did not start")
        while self._stopping:
            process = self._stopping.pop()
            process.join(DEADLINE)
            if process.exitcode not in (0, -signal.SIGTERM):  # The signal may precede its handler.
                self._failures.append(f"worker {process.pid} has exit code {process.exitcode}")
                process.kill()
                process.join()
