"""The entities, from the simplest to the most involved. Read this file from the top."""

import asyncio
import os
import socket
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from cache.durable import App, AppConfig, Entity, call_id, sleep, task, token
from cache.errors import CacheError

# A process that hangs keeps its runs and the singleton for this long; the default is 5 minutes.
config = AppConfig(session_ttl=10)

# Only these lines know where the state is stored.
if postgres := os.environ.get("POSTGRES_URL"):
    etcd = os.environ.get("ETCD_ENDPOINTS", "").replace("http://", "")
    app = App(postgres, config, name="entities", keeper=f"etcd://{etcd}" if etcd else None)
else:
    app = App(os.environ.get("CLUSTER_URL", "cluster://siblings/entities"), config)


# 1. Attributes are the state, and each id has its own copy. A call of a method is one *turn*.
# The turns of an entity never overlap, whichever process calls, so nothing here needs a lock.
class Counter(Entity):
    value: int = 0

    async def add(self, amount: int) -> int:
        self.value += amount
        return self.value

    async def get(self) -> int:
        return self.value

    async def reset(self) -> None:
        self.value = 0


# A turn that changes anything stores the whole state. Prefer many small entities to a large one.
class KeyValue(Entity):
    items: dict[str, Any] = {}

    async def set(self, key: str, value: Any) -> None:
        self.items[key] = value

    async def get(self, key: str) -> Any:
        return self.items.get(key)

    async def delete(self, key: str) -> bool:
        existed = key in self.items
        self.items.pop(key, None)
        return existed

    async def keys(self) -> list[str]:
        return sorted(self.items)

    async def clear(self) -> None:
        self.items.clear()


# 2. Traits are mixins. Callers cannot reach a method whose name begins with an underscore.
class Audited:
    entries: list[dict[str, Any]] = []

    async def audit_log(self) -> list[dict[str, Any]]:
        return self.entries

    def _audit(self, action: str, **more: str) -> None:
        entry = {"id": str(len(self.entries) + 1), "action": action, "timestamp": datetime.now(UTC)}
        self.entries.append(entry | more)


class StaleVersionError(Exception):
    pass


class Versioned:
    current: int = 0

    async def version(self) -> int:
        return self.current

    def _advance(self, expected: int | None) -> None:
        if expected not in (None, self.current):
            raise StaleVersionError(f"the version is {self.current}, not {expected}")
        self.current += 1


class Document(Audited, Versioned, Entity):
    data: str = ""

    async def update(self, data: str, actor: str, expected_version: int | None) -> None:
        self.data = data
        self._audit("update", actor=actor, details=data)
        self._advance(expected_version)  # An exception also undoes the two lines above.

    async def get(self) -> str:
        return self.data


# 3. A turn can submit a task. The task and the new state are stored together, or not at all.
class Timers(Entity):
    waiting: dict[str, datetime] = {}
    fired: list[dict[str, Any]] = []

    async def schedule(self, timer_id: str, delay_ms: int) -> None:
        if timer_id not in self.waiting:
            at = self.waiting[timer_id] = datetime.now(UTC)
            await ring.options(delay=delay_ms / 1000).submit(self.id, timer_id, at)

    async def cancel(self, timer_id: str) -> bool:
        return self.waiting.pop(timer_id, None) is not None

    async def fire(self, timer_id: str, at: datetime) -> None:
        if self.waiting.get(timer_id) == at:  # Otherwise it was cancelled, and perhaps set again.
            del self.waiting[timer_id]
            now = datetime.now(UTC)
            self.fired.append({"timer_id": timer_id, "scheduled_at": at, "fired_at": now})

    async def pending(self) -> list[str]:
        return sorted(self.waiting)

    async def fires(self) -> list[dict[str, Any]]:
        return self.fired

    async def clear_fires(self) -> None:
        self.fired.clear()


@app.task
async def ring(entity_id: str, timer_id: str, at: datetime) -> None:
    await timers[entity_id].fire(timer_id, at)


# 4. A turn cannot call another entity, but a method marked @task can. It holds no lock, so
# A -> B -> A is no deadlock. Its `self` is a reference, with methods and `id` but no attributes.
class Mailbox(Entity):
    received: list[dict[str, Any]] = []

    async def receive(self, sender: str, content: str) -> None:
        now = datetime.now(UTC)
        self.received.append({"from_entity": sender, "content": content, "timestamp": now})

    async def messages(self) -> list[dict[str, Any]]:
        return self.received

    @task
    async def send(self, target_id: str, content: str) -> None:
        await mailboxes[target_id].receive(self.id, content)

    @task
    async def ping(self, sender: str) -> None:
        await self.receive(sender, "ping")
        await self.send(sender, "pong")

    @task
    async def ping_pong(self, partner_id: str, count: int) -> int:
        for _ in range(count):
            await mailboxes[partner_id].ping(self.id)
        return 2 * count


# 5. An activity is a task that another task calls. Its result is recorded, and a replay gets that
# result. A crash in its middle repeats it, so give the other system `call_id()` to notice that.
@app.task
async def call_service(action: str) -> str:
    print(f"calling the service: {action} ({call_id()})", flush=True)
    return f"{action}:done"


class Activities(Audited, Entity):
    async def note(self, action: str) -> None:
        self._audit(action)

    @task
    async def run(self) -> list[str]:
        results = []
        for action in ("reserve", "charge", "ship"):
            results.append(await call_service(action))
            await self.note(action)  # A call of an entity takes effect exactly once.
        return results


# 6. A workflow continues in another process after a crash, and after `run.retry()` if it failed.
@dataclass
class Execution:
    id: str
    steps_completed: list[str] = field(default_factory=list)
    result: str | None = None


class Progress(Entity):
    by_id: dict[str, Execution] = {}  # The annotation lets the state hold a dataclass.
    broken: dict[str, int | None] = {}

    async def begin(self, exec_id: str, broken_step: int | None) -> None:
        self.by_id.setdefault(exec_id, Execution(exec_id))  # It can be read even if step 1 fails.
        self.broken[exec_id] = broken_step

    async def complete_step(self, exec_id: str, number: int) -> None:
        if number == self.broken.get(exec_id):
            raise RuntimeError(f"step{number} is broken")
        self.by_id[exec_id].steps_completed.append(f"step{number}")

    async def finish(self, exec_id: str, result: str) -> str:
        self.by_id[exec_id].result = result
        return result

    async def execution(self, exec_id: str) -> Execution | None:
        return self.by_id.get(exec_id)

    async def executions(self) -> list[Execution]:
        return list(self.by_id.values())


@app.task(retries=0)
async def workflow(entity_id: str, exec_id: str, steps: int) -> str:
    for number in range(1, steps + 1):
        await call_service(f"step{number}")
        await progress[entity_id].complete_step(exec_id, number)
        await sleep("50ms")  # It could be days, because the end of a sleep is stored too.
    return await progress[entity_id].finish(exec_id, f"completed:{exec_id}")


# 7. A singleton runs in one process. A process that hung may not know that it was replaced, so
# the entity ignores a caller whose `token()` is lower than the highest that it has seen.
class Leadership(Entity):
    highest: int = 0
    runner: str = ""
    terms: list[dict[str, Any]] = []

    async def change(self, runner: str, fence: int) -> None:
        if fence < self.highest:
            return
        self.highest, self.runner, now = fence, runner, datetime.now(UTC)
        if self.terms and self.terms[-1]["lost_leadership_at"] is None:
            self.terms[-1]["lost_leadership_at"] = now
        if runner:
            term = {"runner_id": runner, "became_leader_at": now, "lost_leadership_at": None}
            self.terms.append(term)

    async def current_runner(self) -> str:
        return self.runner

    async def history(self) -> list[dict[str, Any]]:
        return self.terms

    async def clear_history(self) -> None:
        self.terms.clear()


@app.singleton
async def lead() -> None:
    await leadership.change(f"{socket.gethostname()}/{os.getpid()}", token())
    try:
        await asyncio.Event().wait()  # A real singleton would do its work here.
    finally:
        with suppress(CacheError):  # After a crash or a failure here, the successor ends the term.
            await leadership.change("", token())


counters = app.entity(Counter)  # `counters["a"]` is a reference; its first call creates the entity.
stores = app.entity(KeyValue)
documents = app.entity(Document)
timers = app.entity(Timers)
mailboxes = app.entity(Mailbox)
activities = app.entity(Activities)
progress = app.entity(Progress)
leaderships = app.entity(Leadership)
leadership = leaderships["cluster"]

KINDS = {
    "Counter": counters,
    "KeyValue": stores,
    "Document": documents,
    "Timers": timers,
    "Mailbox": mailboxes,
    "Activities": activities,
    "Progress": progress,
    "Leadership": leaderships,
}
