"""A submit inside `atomic`."""

from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async
from django.db import transaction
from django.http import HttpResponse
from django.test import TestCase, TransactionTestCase
from django.urls import path

from cache.durable import KeyConflictError, UnknownRunError, UsageError
from cache.errors import CodecError
from tests.integration.durable.django_shop.jobs import double, jobs


def exists(run_id):
    with suppress(UnknownRunError):
        return bool(jobs.run(run_id).status())
    return False


def view(_, key):
    jobs.submit(double.options(key=key), 1)
    assert not exists(key)
    if key == "fails":
        raise LookupError
    return HttpResponse()


urlpatterns = [path("<key>", view)]


class Commits(TransactionTestCase):
    databases = "__all__"

    def test_the_handle_raises_until_the_outermost_block_has_committed(self):
        with transaction.atomic():
            with transaction.atomic():
                run = jobs.submit(double, 2)
            assert not exists(run.id)
            with pytest.raises(UsageError, match="still open"):
                run.result()
        assert 4 == run.result(30)

    def test_a_rollback_to_a_savepoint_drops_only_its_submits(self):
        with transaction.atomic():
            kept = jobs.submit(double, 1)
            with transaction.atomic():
                dropped = jobs.submit(double, 2)
                transaction.set_rollback(True)
        assert (True, False) == (exists(kept.id), exists(dropped.id))
        with pytest.raises(UsageError, match="rolled back"):
            dropped.result()

    def test_a_submit_that_fails_at_the_commit_loses_no_other(self):
        with pytest.raises(KeyConflictError), transaction.atomic():  # noqa: PT012
            double.options(key="taken").delay(2)
            double.options(key="taken", on_commit=False).delay(1)
            double.options(key="later").delay(3)
            with transaction.atomic():
                dropped = double.delay(4)
                transaction.set_rollback(True)
        assert (True, False) == (exists("later"), exists(dropped.id))

    def test_a_hook_that_raises_loses_no_submit_and_keeps_its_turn(self):
        seen = []
        with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
            transaction.on_commit(lambda: {}["robust"], robust=True)
            transaction.on_commit(lambda: seen.append(exists("first")))
            double.options(key="first").delay(1)
            transaction.on_commit(lambda: 1 / 0)
            transaction.on_commit(lambda: seen.append("dropped by Django"))
            double.options(key="second").delay(2)
        assert ([False], True, True) == (seen, exists("first"), exists("second"))

    def test_arguments_are_checked_at_once(self):
        with transaction.atomic():
            with pytest.raises(TypeError):
                jobs.submit(double)
            with pytest.raises(CodecError):
                jobs.submit(double, object())
            double.options(key="checked", on_commit=False).delay(1)
            with pytest.raises(KeyConflictError):
                double.options(key="checked").delay(2)

    def test_an_option_submits_at_once(self):
        with transaction.atomic():
            assert 6 == jobs.submit(double.options(on_commit=False), 3).result(30)

    def test_all_open_databases_must_commit(self):
        for rolled_back in (None, "default", "other"):
            with transaction.atomic("other"):
                with transaction.atomic():
                    run = jobs.submit(double, 1)
                    transaction.set_rollback(rolled_back == "default")
                assert not exists(run.id)
                transaction.set_rollback(rolled_back == "other", "other")
            assert exists(run.id) == (rolled_back is None)

    def test_a_request_submits_only_if_it_succeeds(self):
        self.client.get("/succeeds")
        with pytest.raises(LookupError):
            self.client.get("/fails")
        assert (True, False) == (exists("succeeds"), exists("fails"))

    def test_a_hook_of_the_application_may_submit(self):
        with transaction.atomic():
            transaction.on_commit(lambda: jobs.submit(double.options(key="hook"), 1))
        assert exists("hook")

    async def test_async_code_submits_through_a_thread(self):
        @transaction.atomic
        def submit():
            run = jobs.submit(double, 4)
            assert not exists(run.id)
            return run

        for function in (submit, lambda: jobs.submit(double, 4)):
            run = await sync_to_async(function)()
            assert 8 == await sync_to_async(run.result)(30)


class InATestCase(TestCase):
    def test_captured_hooks_submit(self):
        with self.captureOnCommitCallbacks(execute=True):
            run = jobs.submit(double, 5)
            with pytest.raises(UsageError, match="captureOnCommitCallbacks"):
                run.result()
        assert 10 == run.result(30)
