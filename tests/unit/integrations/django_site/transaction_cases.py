"""Cached functions inside `atomic`."""

import gc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar

from django.conf import settings
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase

from cache import Loaded, SyncCache, cached

gc.disable()  # A rollback must take effect without a collection.

shop = SyncCache.shared(settings.URL).namespace("shop")
tenant = ContextVar("tenant", default="public")


def run(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()


def elsewhere(function, *args):
    with ThreadPoolExecutor() as other:
        return other.submit(function, *args).result(60)


@contextmanager
def rolled_back(using="default"):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


class Transactions(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        run("CREATE TABLE item AS SELECT 1 AS price")
        self.addCleanup(run, "DROP TABLE item")
        shop.clear()

        @cached(shop, key="price", ttl=600, tags=["prices"])
        def price():
            return Loaded(run("SELECT price FROM item")[0], tags=("late",))

        self.price = price
        self.removals = (
            price.invalidate,
            price.invalidate_all,
            lambda: shop.delete("price"),
            lambda: shop.invalidate_tags("late"),
            shop.clear,
        )

    def test_a_rolled_back_result_reaches_nobody_else(self):
        for call in (self.price, self.price.refresh):
            with rolled_back():
                run("UPDATE item SET price = 2")
                assert 2 == call()
                assert elsewhere(shop.get, "price") != 2
            with transaction.atomic():
                assert 1 == self.price()
            assert 1 == shop.get("price")

    def test_the_commit_stores_the_result_of_the_only_call(self):
        @cached(shop, key=lambda numbers: "total", ttl=600)
        def total(numbers):
            return f"{tenant.get()} {sum(numbers)}"

        with transaction.atomic():
            token = tenant.set("ann")
            total(iter([1, 2]))
            tenant.reset(token)
        assert "ann 3" == shop.get("total")
        assert 0 < shop.ttl("total") <= 600
        assert 1 == total.cache_info().loads

    def test_a_transaction_runs_the_function_once_for_each_key(self):
        @cached(shop, key="fib:{n}")
        def fib(n):
            return n if n < 2 else fib(n - 1) + fib(n - 2)

        with transaction.atomic(), TestCase.captureOnCommitCallbacks() as hooks:
            assert 55 == fib(10) == fib(10)
        assert 11 == fib.cache_info().loads == len(hooks)

    def test_a_caller_cannot_change_the_kept_result(self):
        @cached(shop, key="names")
        def names():
            return ["ann"]

        with transaction.atomic():
            names().append("bob")
            names().append("cy")
        assert ["ann"] == shop.get("names")

    def test_a_savepoint_takes_its_results_with_it(self):
        with transaction.atomic():
            with rolled_back():
                run("UPDATE item SET price = 2")
                assert 2 == self.price()
            assert 1 == self.price()
        assert 1 == shop.get("price")

    def test_a_rollback_of_either_database_discards_the_result(self):
        with transaction.atomic():
            for _ in range(2):
                with rolled_back("other"):
                    self.price()
        assert (2, False) == (self.price.cache_info().loads, shop.exists("price"))

    def test_a_removal_makes_the_transaction_load_again(self):
        for number, remove in enumerate(self.removals, 2):
            with rolled_back():
                assert 1 == self.price()
                run(f"UPDATE item SET price = {number}")
                remove()
                assert number == self.price()

    def test_a_removal_by_another_keeps_the_commit_from_storing(self):
        for remove in self.removals:
            with transaction.atomic():
                self.price()
                elsewhere(remove)
            assert not shop.exists("price")

    def test_nobody_waits_for_a_transaction_or_is_overwritten_by_it(self):
        with transaction.atomic():
            self.price()
            assert 7 == elsewhere(shop.get_or_set, "price", lambda: 7)
        assert 7 == shop.get("price")

    def test_an_old_value_stored_before_the_commit_does_not_outlive_it(self):
        price = self.price
        for number, change in enumerate((price.invalidate, price.invalidate_all, price.refresh), 2):
            with transaction.atomic():
                run(f"UPDATE item SET price = {number}")
                change()
                elsewhere(lambda: shop.set("price", 1, tags=["prices"]))
                assert number == price()
            assert number == price()

    def test_a_refresh_is_seen_at_once_and_by_others_at_the_commit(self):
        assert 1 == self.price()
        with transaction.atomic():
            run("UPDATE item SET price = 3")
            assert (3, 3, 1) == (self.price.refresh(), self.price(), shop.get("price"))
        assert (3, 2) == (shop.get("price"), self.price.cache_info().loads)

    def test_a_failed_cache_does_not_fail_the_commit(self):
        own = SyncCache.open(settings.URL)
        rate = cached(own.namespace("shop"), key="rate")(lambda: 1)
        with transaction.atomic():
            rate()
            own.close()
        assert not shop.exists("rate")

    def test_a_function_may_store_at_once(self):
        rate = cached(shop, key="rate", on_commit=False)(lambda: 1)
        with transaction.atomic():
            assert rate() == shop.get("rate")
