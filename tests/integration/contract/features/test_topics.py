"""The promises of plain and reliable topics."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from cache import BEGINNING, ClosedError, CodecError, ConfigError, SyncCache
from cache import open as open_cache
from tests.integration.contract.features.conftest import listed, take


async def test_a_message_reaches_every_subscriber_once_and_in_order(shop):
    news = shop.topic("news")
    assert await news.publish("unheard") == 0
    async with news.subscribe() as one, news.subscribe() as other:
        assert [await news.publish({"n": n}) for n in range(100)] == [2] * 100
        for messages in (one, other):
            heard = [(m.topic, m.value, m.missed) for m in await take(messages, 100)]
            assert heard == [("news", {"n": n}, 0) for n in range(100)]


async def test_patterns_hear_what_fits_in_all_namespaces(whole):
    async with whole.namespace("a").topics("news.[a-s]*").subscribe() as messages:
        for name in ("news.tech", "sport", "news.sport", "news.art"):
            await whole.topic(name).publish(None)
        assert [m.topic for m in await take(messages, 2)] == ["news.sport", "news.art"]


async def test_leaving_a_subscription_ends_it(shop):
    async with shop.topic("t").subscribe() as messages, shop.topics("t*").subscribe():
        counts = shop.topic_counts()
        assert (counts.topics, counts.patterns) == ({"t": 1}, {"t*": 1})
    assert await listed(messages) == []
    assert await shop.topic("t").publish(1) == 0
    assert shop.topic_counts().topics == {}


async def test_a_subscriber_that_does_not_read_is_told_what_it_missed(whole):
    topic = whole.topic("t")
    async with topic.subscribe(queue_max=3) as slow, topic.subscribe() as fast:
        for number in range(10):
            await topic.publish(number)
        await take(fast, 10)
        assert [(m.value, m.missed) for m in await take(slow, 3)] == [(7, 7), (8, 0), (9, 0)]
        assert slow.missed == 7


@pytest.mark.parametrize("reliable", [False, True])
async def test_a_waiting_reader_is_woken(whole, reliable):
    topic = whole.topic("t", reliable=reliable)
    async with topic.subscribe() as messages:
        for number in range(20):
            message, _ = await asyncio.gather(anext(messages), topic.publish(number))
            assert message.value == number


@pytest.mark.parametrize("reliable", [False, True])
async def test_closing_the_cache_ends_a_wait(whole, reliable):
    async with whole.topic("t", reliable=reliable).subscribe() as messages:
        outcome, _ = await asyncio.gather(anext(messages), whole.close(), return_exceptions=True)
    assert isinstance(outcome, ClosedError)


@pytest.mark.parametrize("reliable", [False, True])
async def test_bad_input_is_refused_by_name(whole, reliable):
    with pytest.raises(ConfigError, match="topic ''"):
        whole.topic("", reliable=reliable)
    topic = whole.topic("t", reliable=reliable)
    with pytest.raises(CodecError):
        await topic.publish(object())
    with pytest.raises(ClosedError, match="enter"):
        await anext(topic.subscribe())
    options = {"after": "nonsense"} if reliable else {"queue_max": 0}
    with pytest.raises(ConfigError, match=next(iter(options))):
        await topic.subscribe(**options).__aenter__()


async def test_a_reader_of_a_reliable_topic_goes_on_where_it_stopped(shop):
    orders = shop.topic("orders", reliable=True)
    ids = [await orders.publish(number) for number in range(300)]
    async with orders.subscribe(BEGINNING) as messages:
        first = await take(messages, 2)
        assert messages.position == first[-1].position
    async with orders.subscribe(after=first[-1].position) as messages:
        read = first + await take(messages, 298)
    assert [(m.id, m.value, m.missed) for m in read] == [(ids[n], n, 0) for n in range(300)]
    async with orders.subscribe() as messages:
        await shop.topic("orders").publish("plain")
        await orders.publish("new")
        assert (await anext(messages)).value == "new"


async def test_what_was_overwritten_is_reported_once_with_its_number(whole):
    orders = whole.topic("orders", reliable=True, capacity=3)
    for number in range(10):
        await orders.publish(number)
    async with orders.subscribe(BEGINNING) as messages:
        first = await anext(messages)
    assert first.value == first.missed > 0
    async with orders.subscribe(first.position) as messages:
        assert (await anext(messages)).missed == 0


@pytest.mark.parametrize("reliable", [False, True])
async def test_tasks_that_share_a_subscription_receive_each_message_once(url, reliable):
    async def publish():
        for number in range(60):
            await topic.publish(number)

    async with open_cache(url) as shop:
        topic = shop.topic("t", reliable=reliable)
        async with topic.subscribe() as messages:
            *shares, _ = await asyncio.gather(*(take(messages, 20) for _ in range(3)), publish())
    assert sorted(m.value for share in shares for m in share) == list(range(60))


@pytest.mark.parametrize("reliable", [False, True])
def test_a_blocking_reader_waits_for_a_limited_time(url, reliable):
    with SyncCache(url) as shop, ThreadPoolExecutor(1) as thread:
        topic = shop.topic("t", reliable=reliable)
        with topic.subscribe() as messages:
            assert messages.get(wait=0) is None
            assert messages.get(wait="20ms") is None
            thread.submit(topic.publish, 1)
            assert messages.get(wait=10).value == 1
        with pytest.raises(ClosedError):
            messages.get(wait=0)


def test_a_cache_that_stores_nothing_has_topics():
    with SyncCache("null://") as shop, shop.topic("t").subscribe() as messages:
        shop.topic("t").publish(1)
        assert next(messages).value == 1
