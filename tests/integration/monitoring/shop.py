"""A worker with a cache and jobs: `python -m … CACHE_URL JOBS_URL`. Each line on stdin names an action."""

import asyncio
import os
import sys
import threading

import cache
from cache.durable import App, AppConfig, Tick, Workers, signal

shop = cache.open(sys.argv[1])
app = App(sys.argv[2], AppConfig(leave_timeout=0.1, cleanup_timeout=0.1), name="shop")
has_begun, may_end = asyncio.Event(), threading.Event()
actions = []


@shop.cached(ttl="1h")
async def price(item: int) -> int:
    return item


@shop.cached(ttl="1h")
async def quote(nonce: int) -> int:
    await asyncio.to_thread(may_end.wait, 0.02)
    return nonce


@app.task
async def export() -> None:
    if "begin" in actions:
        has_begun.set()
        await asyncio.Event().wait()


@app.task(retries=0)
async def send_mail(to: str) -> None:
    raise ConnectionError(f"no mailbox for {to}")


@app.task(retries=0, concurrency=1)
async def charge(card: str) -> None:
    raise ValueError("declined")


@app.task(retries=0)
async def order(card: str) -> None:
    await charge(card)


@app.task(retries=0)
async def refund() -> bool:
    return await signal("approved", bool)


@app.task
def render() -> None:
    may_end.wait()


@app.task(on=Workers(tags=["gpu"]))
async def train() -> None: ...


@app.cron("* * * * * *", retries=0)
async def report(tick: Tick) -> None:
    raise OSError("no printer")


async def begin():
    await export.options(key="export-1").submit()
    await has_begun.wait()


async def use():
    await shop.node.map("sessions").set("session:ada", "private", ttl="80s", tags=["eu"])
    for number in range(10):
        await price(1)
        await quote(number)


async def submit():
    await asyncio.gather(*(send_mail.submit(f"user{n}@example.org") for n in range(120)))
    await order.options(key="Order-1").submit("private")
    for task in (refund, render, train):
        await task.options(key=f"{task.name}-1").submit()


async def main():
    async with shop, app:
        while (action := await asyncio.to_thread(input)) != "stop":
            actions.append(action)
            await globals()[action]()
            os.write(1, f"{action}\n".encode())
        may_end.set()


if __name__ == "__main__":
    asyncio.run(main())
