import os

from arq import create_pool
from arq.connections import RedisSettings

pools = []


async def double(_, number):
    return 2 * number


class Settings:
    functions = (double,)
    redis_settings = RedisSettings.from_dsn(os.environ["QUEUE_URL"])
    poll_delay = 0.1


async def once(number):
    pools[:] = pools or [await create_pool(Settings.redis_settings)]
    job = await pools[0].enqueue_job("double", number)
    assert 2 * number == await job.result(60, poll_delay=0.1)
