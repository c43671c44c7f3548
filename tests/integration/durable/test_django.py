"""Jobs in Django: transactions, `django.tasks`, and `manage.py cache_worker`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import django
import pytest

pytestmark = pytest.mark.processes
needs_tasks = pytest.mark.skipif(django.VERSION < (6,), reason="django.tasks needs Django 6")

ROOT = Path(__file__).resolve().parents[3]
SHOP = "tests.integration.durable.django_shop"
MANAGE = [sys.executable, "-m", "django"]

WITH_AN_APP = f"""
from {SHOP}.jobs import double, jobs
assert 4 == jobs.submit(double, 2).result(60)
"""
WITH_A_QUEUE = f"""
from {SHOP}.backend_cases import finished, work
other, mail = work.add.enqueue(1), work.add.using(queue_name="mail").enqueue(2)
assert (2, "READY") == (finished(mail).return_value, work.add.get_result(other.id).status)
"""


@pytest.fixture
def place():
    return {"cwd": ROOT, "env": os.environ | {"DJANGO_SETTINGS_MODULE": f"{SHOP}.settings"}}


def manage(place, *arguments):
    return subprocess.run(
        [*MANAGE, *arguments], **place, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize(
    "cases", ["commit_cases", pytest.param("backend_cases", marks=needs_tasks)]
)
def test_the_cases_of_a_project_pass(place, cases):
    done = manage(place, "test", f"{SHOP}.{cases}")

    assert 0 == done.returncode, done.stderr
    assert "Ran 0" not in done.stderr


@pytest.mark.parametrize(
    ("option", "script"),
    [
        (f"{SHOP}.jobs:jobs", WITH_AN_APP),
        pytest.param("--queue=mail", WITH_A_QUEUE, marks=needs_tasks),
    ],
    ids=["an app", "a queue"],
)
def test_the_command_executes_the_tasks_of_other_processes(place, tmp_path, option, script):
    place["env"]["JOBS_URL"] = (
        f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}/store"
    )

    with subprocess.Popen([*MANAGE, "cache_worker", option, "--processes=1"], **place) as worker:
        try:
            done = manage(place, "shell", "-c", script)
        finally:
            worker.terminate()

    assert (0, 0) == (done.returncode, worker.returncode), done.stderr


def test_the_command_names_a_missing_backend(place):
    done = manage(place, "cache_worker", "--backend=absent")

    assert 1 == done.returncode
    assert "CommandError: TASKS['absent'] is no" in done.stderr
