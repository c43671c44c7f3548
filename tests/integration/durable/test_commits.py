"""A submit that waits for Django's commit is never lost in silence: on a host, on Raft and on PostgreSQL."""

import asyncio
import signal
import subprocess
import sys
import uuid

import psycopg
import pytest

from cache.durable import App
from tests.integration.durable.places import until
from tests.support.ports import free_port

pytestmark = pytest.mark.processes

SESSION_TTL = 2

SUBMITTER = f"""
import os, signal, sys, time
import django
from django.conf import settings
from django.db import transaction
from cache.durable import App, AppConfig

settings.configure(DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}})
django.setup()
app = App(sys.argv[1], AppConfig(session_ttl={SESSION_TTL}))
echo = app.task(lambda text: text, name="echo")
with transaction.atomic():
    if sys.argv[2] == "dies":
        transaction.on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))
    echo.options(key=sys.argv[2]).delay(sys.argv[2])
    time.sleep({SESSION_TTL} * 2 * (sys.argv[2] == "lingers"))
    transaction.set_rollback(sys.argv[2] == "rolls back")
"""


@pytest.fixture(params=["host", "postgresql", "raft"])
def url(request, tmp_path):
    if request.param == "postgresql":
        server, schema = request.getfixturevalue("postgres").url, f"t{uuid.uuid4().hex}"
        with psycopg.connect(server) as connection:
            connection.execute(f"CREATE SCHEMA {schema}")
        return f"{server}?options=-csearch_path%3D{schema}"
    if request.param == "raft":
        return (
            f"cluster://127.0.0.1:{free_port()}/shop?consistent.expected_size=1&data_dir={tmp_path}"
        )
    return f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}/store"


async def test_only_a_death_around_the_commit_leaves_a_run_in_doubt(url):
    app, alerts = App(url), []
    echo = app.task(lambda text: text, name="echo")

    @app.on_failure
    async def alert(run):
        alerts.append(run)

    async with app:
        for ending, code in {"rolls back": 0, "dies": -signal.SIGKILL, "lingers": 0}.items():
            command = [sys.executable, "-c", SUBMITTER, url, ending]
            assert code == await asyncio.to_thread(subprocess.call, command)
        assert "lingers" == await app.run("lingers").result()
        await until(lambda: alerts, "the alert")

        assert [{"text": "dies"}] == [one.arguments for one in alerts]
        assert "retry the run if that transaction has committed" in alerts[0].error
        assert {"done": 1, "failed": 1} == (await app.counts())["echo"]
        assert await app.run(alerts[0].id).retry()
        assert "dies" == await app.run(alerts[0].id).result()
        assert "again" == await (await echo.options(key="dies").submit("again")).result()
