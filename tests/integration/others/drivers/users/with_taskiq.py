import os

from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

results = RedisAsyncResultBackend(os.environ["QUEUE_URL"])
broker = RedisStreamBroker(os.environ["QUEUE_URL"]).with_result_backend(results)


@broker.task(task_name="double")
async def double(number):
    return 2 * number


async def once(number):
    if number == 1:
        await broker.startup()
    assert 2 * number == (await (await double.kiq(number)).wait_result(timeout=60)).return_value
