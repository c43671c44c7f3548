"""The ports that tests take for their servers."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ports
from tests.support.ports import free_port, free_ports


def test_two_processes_get_different_ports() -> None:
    program = "from tests.support.ports import free_port; print(*[free_port() for _ in range(50)])"
    root = Path(ports.__file__).parents[1]

    first, second = (
        subprocess.check_output([sys.executable, "-c", program], cwd=root) for _ in range(2)
    )

    assert 100 == len({*first.split(), *second.split()})


def test_the_kernel_gives_none_of_the_ports_to_another_socket() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert ports.PORTS[-1] + ports.BUS_OFFSET < server.getsockname()[1]


def test_a_port_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    taken, free = both = free_ports(2)
    monkeypatch.setattr(ports, "PORTS", both)
    monkeypatch.setattr(ports, "TURNS", tmp_path / "turns")

    with socket.create_server(("127.0.0.1", taken)):
        assert [free, free] == [free_port(), free_port()]
        with pytest.raises(OSError, match="no 2 free ports"):
            free_ports(2)
