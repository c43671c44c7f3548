"""`cache worker`, with real processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import uuid
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest

from cache.database.jobs.queries import ReadRuns
from cache.durable import TaskFailedError
from tests.integration.durable.supervised import declare
from tests.integration.host.workers import until
from tests.support.ports import free_port

pytestmark = pytest.mark.processes

ROOT = Path(__file__).resolve().parents[3]
PATIENCE = 60
MODULE = """
from tests.integration.durable.supervised import declare
jobs = declare({url!r}).jobs
app = jobs.app
jobs.start()
"""
ON_A_FILE = "from cache.durable import App; app = App({url!r}.replace('&', '/shop.py&'))"


@pytest.fixture
def url(tmp_path, request):
    if (
        store := getattr(request, "param", "host")
    ) == "postgresql":  # Each test gets a schema of its own.
        server, schema = request.getfixturevalue("postgres").url, f"t{uuid.uuid4().hex}"
        with psycopg.connect(server) as connection:
            connection.execute(f"CREATE SCHEMA {schema}")
        return f"{server}?options=-csearch_path%3D{schema}"
    if store == "raft":
        member = f"127.0.0.1:{free_port()}"
        return f"cluster://{member}/shop?consistent.expected_size=1&data_dir={tmp_path}"
    return f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}/store"


@pytest.fixture
def shop(tmp_path, url):
    (tmp_path / "shop.py").write_text(MODULE.format(url=url))
    shop = declare(url)
    yield shop
    shop.jobs.close()


@pytest.fixture
def start(tmp_path):
    started = []

    def start(*options, target="shop:app"):
        with (tmp_path / "log").open("a") as log:
            command = [sys.executable, "-m", "cache", "worker", target, *options]
            environment = os.environ | {"PYTHONPATH": str(ROOT)}
            started.append(subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=log))
        return started[-1]

    yield start
    for supervisor in started:
        supervisor.kill()
        supervisor.wait()
    sys.stderr.write((tmp_path / "log").read_text())


def pids(path):
    return [int(one) for one in path.read_text().split()] if path.exists() else []


def is_alive(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def test_blocking_tasks_spread_over_the_processes_and_finish_at_sigterm(shop, start, tmp_path):
    supervisor = start("--processes=2", target="shop:jobs")
    runs = [shop.jobs.submit(shop.held, "held") for _ in range(3)]
    until(lambda: len(pids(tmp_path / "held")) == 2)

    supervisor.terminate()
    until(lambda: "supervisor_stopping" in (tmp_path / "log").read_text())
    (tmp_path / "go").touch()

    assert 0 == supervisor.wait(PATIENCE)
    assert 2 == len({run.result(0) for run in runs[:2]} - {supervisor.pid})
    assert not any(map(is_alive, pids(tmp_path / "held")))


def test_a_second_signal_stops_at_once_and_counts_no_crash(shop, start, tmp_path):
    supervisor, run = start("--processes=1"), shop.jobs.submit(shop.freezes_with_a_program)
    frozen = until(lambda: pids(tmp_path / "frozen"))

    supervisor.send_signal(signal.SIGINT)
    until(lambda: "supervisor_stopping" in (tmp_path / "log").read_text())
    supervisor.send_signal(signal.SIGINT)

    assert 130 == supervisor.wait(15)
    until(lambda: not any(map(is_alive, frozen)))
    assert ("waiting", 0) == (run.status().state, run.status().failures)


def test_a_killed_supervisor_leaves_no_process_and_other_workers_take_over(shop, start, tmp_path):
    supervisor, run = start("--processes=1"), shop.jobs.submit(shop.freezes_with_a_program)
    frozen = until(lambda: pids(tmp_path / "frozen"))

    supervisor.kill()
    until(lambda: not any(map(is_alive, frozen)))
    start("--processes=1")

    with pytest.raises(TaskFailedError, match="crashes_max"):
        run.result(PATIENCE)


def test_a_child_that_dies_is_replaced(shop, start):
    start("--processes=1")
    before = shop.jobs.submit(shop.pid).result(PATIENCE)

    with pytest.raises(TaskFailedError, match="crashes_max"):
        shop.jobs.submit(shop.crash).result(PATIENCE)

    assert before != shop.jobs.submit(shop.pid).result(PATIENCE)


@pytest.mark.parametrize(("name", "attempts"), [("blocks", 2), ("swallows", 1)])
def test_the_neighbours_of_a_task_beyond_its_timeout_finish_once(
    shop, start, tmp_path, name, attempts
):
    start("--processes=1")
    bystanders = [shop.jobs.submit(shop.bystander) for _ in range(4)]
    until(lambda: len(pids(tmp_path / "bystander")) == 4)
    run = shop.jobs.submit(getattr(shop, name))
    until(lambda: "process_retiring" in (tmp_path / "log").read_text())

    assert shop.jobs.submit(shop.pid).result(PATIENCE) not in pids(tmp_path / "bystander")
    assert 1 == len(pids(tmp_path / name)), "no retry begins beside the attempt that runs on"
    (tmp_path / "go").touch()

    with pytest.raises(TaskFailedError, match=rf"TimeoutError: {name} took over timeout=0\.5 s"):
        run.result(PATIENCE)
    assert [one.result(PATIENCE) for one in bystanders] == pids(tmp_path / "bystander")
    until(lambda: not any(map(is_alive, pids(tmp_path / name))))
    assert attempts == run.status().failures == len(pids(tmp_path / name))


@pytest.mark.parametrize("how", ["spins", "waits"])
def test_a_task_that_blocks_the_loop_is_interrupted_at_its_timeout(shop, start, tmp_path, how):
    start("--processes=1")
    bystander = shop.jobs.submit(shop.bystander)
    until(lambda: pids(tmp_path / "bystander"))

    with pytest.raises(TaskFailedError, match=r"TimeoutError: blocks_the_loop took over"):
        shop.jobs.submit(shop.blocks_the_loop, how).result(PATIENCE)

    (tmp_path / "go").touch()
    assert [bystander.result(PATIENCE)] == pids(tmp_path / "bystander")
    assert pids(tmp_path / "bystander") * 2 == pids(tmp_path / "blocks_the_loop")


def test_a_thread_beyond_its_timeout_ends_while_its_neighbour_goes_on(shop, start, tmp_path):
    start("--processes=1")
    shop.jobs.submit(shop.bystander)
    neighbour = until(lambda: pids(tmp_path / "bystander"))

    shop.jobs.submit(shop.loops)

    assert neighbour == until(lambda: pids(tmp_path / "ended"))


def test_a_task_that_holds_the_gil_beyond_its_timeout_ends_with_its_process(shop, start, tmp_path):
    """With `crashes_max=1`, a bystander would fail if the kill counted as its crash."""
    start("--processes=2")
    bystanders = [shop.jobs.submit(shop.bystander) for _ in range(4)]
    until(lambda: len(pids(tmp_path / "bystander")) == 4)
    run = shop.jobs.submit(shop.holds_the_gil)

    with pytest.raises(TaskFailedError, match=r"holds_the_gil took over timeout=0\.5 s"):
        run.result(PATIENCE)

    until(lambda: not any(map(is_alive, pids(tmp_path / "holds_the_gil"))))
    assert 2 == run.status().failures == len(pids(tmp_path / "holds_the_gil"))
    (tmp_path / "go").touch()
    assert all(one.result(PATIENCE) for one in bystanders)


@pytest.mark.parametrize("url", ["host", "postgresql", "raft"], indirect=True)
@pytest.mark.parametrize("name", ["crash", "freezes"])
def test_only_the_run_that_kills_or_freezes_its_process_fails(
    shop, start, tmp_path, monkeypatch, name
):
    monkeypatch.setenv("SESSION_TTL", "4")
    start("--processes=1")
    until(lambda: "process_started" in (tmp_path / "log").read_text())
    bystander = shop.jobs.submit(shop.bystander)
    until(lambda: pids(tmp_path / "bystander"))
    run = shop.jobs.submit(getattr(shop, name))
    until(lambda: len(pids(tmp_path / "bystander")) == 2)
    (tmp_path / "go").touch()

    with pytest.raises(TaskFailedError, match="crashes_max"):
        run.result(PATIENCE)

    assert pids(tmp_path / "bystander")[1] == bystander.result(PATIENCE)
    assert shop.jobs.submit(shop.pid).result(PATIENCE)


def test_a_kill_that_follows_a_sigterm_is_no_crash(shop, start, tmp_path):
    supervisor, run = start("--processes=1"), shop.jobs.submit(shop.held, "held")
    until(lambda: pids(tmp_path / "held"))
    supervisor.terminate()

    async def is_leaving():
        page = await shop.jobs.app._session.client.call(ReadRuns([]))
        return all(offer.is_leaving for offer in page.workers.values())

    until(lambda: shop.jobs.call(is_leaving))
    supervisor.kill()
    until(lambda: not any(map(is_alive, pids(tmp_path / "held"))))
    (tmp_path / "go").touch()
    start("--processes=1")

    assert run.result(PATIENCE)


def test_a_worker_serves_only_its_queues(shop, start, tmp_path):
    other, mail = shop.jobs.submit(shop.pid), shop.jobs.submit(shop.mail)

    start("--processes=1", "--queue=mail, mial")

    assert mail.result(PATIENCE)
    assert "worker" == other.status().why
    assert "no queue 'mial'; did you mean 'mail'?" in (tmp_path / "log").read_text()


@pytest.mark.parametrize("name", ["blocks", "holds_the_gil"])
def test_a_step_beyond_its_timeout_follows_its_own_retries(shop, start, tmp_path, name):
    start("--processes=1")

    run = shop.jobs.submit(shop.workflow, name)

    assert f"{name} took over timeout=0.5 s" == run.result(PATIENCE)
    assert 2 == len(pids(tmp_path / name))
    until(lambda: not any(map(is_alive, pids(tmp_path / name))))
    assert (1, 0) == (len(pids(tmp_path / "first")), run.status().failures)


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql", "raft"], indirect=True)
def test_a_kill_is_recorded_in_a_shared_store(shop, start, tmp_path):
    start("--processes=2")
    until(lambda: "process_started" in (tmp_path / "log").read_text())

    run = shop.jobs.submit(shop.workflow, "holds_the_gil")

    assert "holds_the_gil took over timeout=0.5 s" == run.result(PATIENCE)


def test_a_task_that_yields_to_its_timeout_keeps_its_process(shop, start, tmp_path):
    start("--processes=1")

    with pytest.raises(TaskFailedError, match="TimeoutError"):
        shop.jobs.submit(shop.yields).result(PATIENCE)

    assert [shop.jobs.submit(shop.pid).result(PATIENCE)] * 2 == pids(tmp_path / "yields")


def test_only_the_run_that_takes_the_memory_fails(shop, start, tmp_path):
    start("--processes=1", "--memory-max=250MiB")
    bystander = shop.jobs.submit(shop.bystander)
    until(lambda: pids(tmp_path / "bystander"))
    hog = shop.jobs.submit(shop.hog)
    until(lambda: len(pids(tmp_path / "bystander")) == 2)
    (tmp_path / "go").touch()

    with pytest.raises(TaskFailedError, match=r"MemoryError: hog .* --memory-max=250MiB"):
        hog.result(PATIENCE)

    assert bystander.result(PATIENCE)
    assert (1, 0) == (hog.status().failures, bystander.status().failures)


def test_a_process_that_leaks_is_replaced_between_tasks(shop, start):
    start("--processes=1", "--memory-max=200MiB")

    runs = [shop.jobs.submit(shop.leak, 175 * 2**20) for _ in range(2)]

    assert 2 == len({run.result(PATIENCE) for run in runs})


@pytest.mark.parametrize(
    ("module", "arguments", "code", "text"),
    [
        ("", ["absent:app"], 2, "cannot import absent"),
        ("", ["shop.py/app"], 2, "write MODULE:NAME"),
        ("app = 1", ["shop"], 2, "shop:app is no App or SyncApp"),
        ("import absent", ["shop"], 1, "No module named 'absent'"),
        ("from cache.durable import App; app = App('local://')", ["shop"], 2, "in one process"),
        (ON_A_FILE, ["shop", "--processes=1"], 1, "shop.py/shop"),
        ("", ["shop", "--memory-max=512"], 2, "write 512MiB"),
        (MODULE, ["shop", "--processes=1", "--memory-max=1MiB"], 1, "beyond --memory-max=1MiB"),
    ],
    ids=[
        "no module",
        "a path",
        "no app",
        "faulty",
        "local",
        "bad folder",
        "no unit",
        "too little memory",
    ],
)
def test_a_worker_that_cannot_start_exits_with_the_cause(
    start, tmp_path, url, module, arguments, code, text
):
    (tmp_path / "shop.py").write_text(module.format(url=url))

    assert code == start(*arguments[1:], target=arguments[0]).wait(PATIENCE)
    assert text in (tmp_path / "log").read_text()
