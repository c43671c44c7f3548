"""A worker process with an order workflow: `python -m tests.integration.durable.shop`.

`SHOP_FOLDER` holds a ledger, to which each effect is appended. It also holds the work, unless `SHOP_URL`
names another place.
"""

from __future__ import annotations

import asyncio
import os
import signal as signals
import time
from pathlib import Path

from cache.durable import App, AppConfig, Entity, call_id, gather, signal, sleep, token

FOLDER = Path(os.environ.get("SHOP_FOLDER", "/nowhere"))


class Stock(Entity):
    taken: int = 0

    async def take(self, count: int) -> int:
        self.taken += count
        return self.taken


class Shop:
    def __init__(self, folder: Path, url: str = "") -> None:
        url = url or f"cluster://siblings/shop?data_dir={folder}&directory={folder}"
        name = folder.name if url.startswith("postgresql") else None
        app = self.app = App(url, AppConfig(crashes_max=100), name=name)
        stock = self.stock = app.entity(Stock)["book"]

        @app.task
        def effect(what: str) -> str:
            nonce = os.urandom(6).hex()
            with (folder / "ledger").open("a") as ledger:
                ledger.write(f"{call_id()} {what} {token()} {os.getpid()} {nonce}\n")
            time.sleep(0.05)  # Kills must find effects that are not recorded yet.
            return nonce

        @app.task
        async def order(items: list[str]) -> list[str]:
            await stock.take(len(items))
            nonces = [await effect.step("charge")]
            await sleep(0.2)
            nonces += await gather(*(effect.step(item) for item in items))
            await signal("approved", bool)
            return nonces

        self.order = order


app = Shop(FOLDER, os.environ.get("SHOP_URL", "")).app


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signals.SIGTERM, stop.set)
    async with app:
        os.write(1, b"ready\n")
        await stop.wait()


if __name__ == "__main__":
    asyncio.run(main())
