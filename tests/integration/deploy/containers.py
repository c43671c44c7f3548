"""Runs the files of `examples/deploy` as local processes, without Docker or Kubernetes.

A virtual environment stands for the image, and a loopback address for the network of a container. The
processes resolve the names of services in a file. Limits, users and the base image are not reproduced.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import aiohttp

from cache.cluster.ids import format_address
from tests.integration.hosts.members import end_members
from tests.support.ports import free_port
from tests.support.waiting import eventually

ROOT: Final = Path(__file__).resolve().parents[3]
EXAMPLE: Final = ROOT / "examples" / "deploy"
PATIENCE: Final = 90.0

RESOLVER: Final = """
import json, os, socket

def getaddrinfo(host, *more, real=socket.getaddrinfo, **options):
    with open(os.environ["SERVICE_NAMES"]) as file:
        addresses = json.load(file).get(host, [host])
    return [found for address in addresses for found in real(address, *more, **options)]

socket.getaddrinfo = getaddrinfo
"""

# Any: JSON or YAML values, in this whole module.


def build_image(image: Path) -> None:
    """Execute the Dockerfile's COPY and `RUN pip` lines in the folder `image`, with a new environment."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", image], check=True)
    outside = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    for line in (EXAMPLE / "Dockerfile").read_text().splitlines():
        match re.sub(r" /(src|app)\b", rf" {image}/\1", line).split():
            case ["COPY", *sources, target]:
                Path(target).mkdir(parents=True, exist_ok=True)
                for source in (ROOT / name for name in sources):
                    if source.is_dir():
                        shutil.copytree(source, target, dirs_exist_ok=True)
                    else:
                        shutil.copy(source, target)
            case ["RUN", "pip", *words]:
                # Only the modules that run are compiled, which takes less time.
                words += ["--no-compile"] if words[0] == "install" else []
                pip = f"{sys.executable} -m pip --python {image}/bin/python -q {' '.join(words)}"
                subprocess.run(pip, shell=True, check=True, env=outside)
            case _:
                pass
    (packages,) = image.glob("lib/*/site-packages")
    (packages / "service_names.py").write_text(RESOLVER)
    (packages / "service_names.pth").write_text("import service_names\n")


@dataclass(frozen=True)
class Container:
    """A process with an address and a home of its own."""

    address: str
    process: asyncio.subprocess.Process
    home: Path
    environment: Mapping[str, str]
    ports: Mapping[int, int]

    def log(self) -> str:
        return (self.home / "log").read_text()

    async def execute(self, command: Sequence[str]) -> tuple[int, str]:
        """Run another command in this container; return its exit code and output."""
        process = await asyncio.create_subprocess_exec(
            *(localized(word, self.address, self.ports) for word in command),
            env=self.environment,
            cwd=self.home,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        output, _ = await process.communicate()
        return await process.wait(), output.decode()

    async def request(self, method: str, path: str, port: int = 8000) -> tuple[int, str]:
        """Return the status and the body; the status is 0 without a connection."""
        assert self.process.returncode is None, self.log()
        url = f"http://{format_address(self.address, self.ports.get(port, port))}{path}"
        with suppress(aiohttp.ClientError):
            async with aiohttp.request(method, url) as response:
                return response.status, await response.text()
        return 0, ""

    async def wait_for(
        self, path: str, port: int = 8000, *, status: int = 200, text: str = ""
    ) -> None:
        async def has_answered() -> bool:
            answer = await self.request("GET", path, port)
            return answer[0] == status and text in answer[1]

        await eventually(has_answered, within=PATIENCE, what=f"{status} at {path}", interval=0.1)

    async def stop(self) -> int:
        """Send SIGTERM to the first process, and return its exit code. The others end with it."""
        self.process.terminate()
        code = await asyncio.wait_for(self.process.wait(), PATIENCE)
        end_members(self.home)
        return code

    async def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        await self.process.wait()
        end_members(self.home)


class Network:
    """Starts containers from one image."""

    def __init__(self, image: Path, folder: Path) -> None:
        self.containers: list[Container] = []
        self._image = image
        self._folder = folder
        self._names: dict[str, list[str]] = {}
        self._address_count = 0
        self.publish("", [])

    def new_address(self) -> str:
        """Return an address that no test in another process uses."""
        self._address_count += 1
        return f"127.{100 + os.getpid() // 256 % 100}.{os.getpid() % 256}.{self._address_count}"

    def publish(self, name: str, addresses: Sequence[str]) -> None:
        self._names[name] = list(addresses)
        (self._folder / "draft").write_text(json.dumps(self._names))
        (self._folder / "draft").replace(self._folder / "names")

    async def start(
        self, address: str, command: Sequence[str], variables: Mapping[str, Any]
    ) -> Container:
        home = self._folder / str(len(self.containers))
        home.mkdir(mode=0o700)
        # IPv6 has a single loopback address, on which other programs may have these ports.
        ports = {port: free_port() for port in (7400, 7480, 8000) if address == "::1"}
        for file in (self._image / "app").glob("*.py"):
            shutil.copy(file, home)
        environment = {
            "PATH": f"{self._image}/bin:{os.environ['PATH']}",
            "SERVICE_NAMES": str(self._folder / "names"),
            **dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(home)),
            **{name: localized(value, address, ports) for name, value in variables.items()},
        }
        with (home / "log").open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *(localized(word, address, ports) for word in command),
                env=environment,
                cwd=home,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.containers.append(Container(address, process, home, environment, ports))
        return self.containers[-1]


def localized(text: str, address: str, ports: Mapping[int, int]) -> str:
    """Replace a container's wildcard and loopback addresses, and its ports, by those that stand for them."""
    for port, other in ports.items():
        text = re.sub(rf"\b{port}\b", str(other), text)
    return re.sub(r"\b(0\.0\.0\.0|127\.0\.0\.1)\b|(?<=\[)::(?=\])", address, text)
