import os

from litestar.stores.redis import RedisStore

store = RedisStore.with_client(os.environ["QUEUE_URL"])


async def once(number):
    await store.set("a", str(number), expires_in=100)
    assert b"%d" % number == await store.get("a", renew_for=1000)
    assert await store.expires_in("a") > 100
    await store.delete_all()
    assert not await store.exists("a")
