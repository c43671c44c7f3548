"""A member keeps its entries through every kind of orderly process exit."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from typing import Final

import pytest

from tests.docs.documented import ROOT
from tests.ports import host_address

pytestmark = pytest.mark.timeout(120)

Run = Callable[[str], tuple[int, str]]

PRELUDE: Final = """
import asyncio, multiprocessing, os, signal, sys, threading
from cache import SyncCache
from cache.cluster.membership.joining import Joiner

Joiner._must_be_found = lambda _: False  # No other host will dial this one.
URL = f"cluster://siblings/shop?replica_count=1&advertise={os.environ['ADDRESS']}&directory="

def open_shop():
    return SyncCache.open(URL + sys.argv[1])
"""

TERMINATED: Final = """
open_shop().incr("n")
os.kill(os.getpid(), signal.SIGTERM)
threading.Event().wait()
"""

HALF_IMPORTED: Final = """
import concurrent.futures.process, importlib.util  # A real import would wait for the other thread.

names = ["multiprocessing" + part for part in ("", ".pool", ".process", ".util")]
for spec in [importlib.util.find_spec(name) for name in names]:
    spec._initializing = True  # Another thread has begun the import.
    sys.modules[spec.name] = importlib.util.module_from_spec(spec)
threading.excepthook = print
"""

AS_FIRST_PROCESS: Final = """
import cache.exits.sigterm

cache.exits.sigterm.HANDLER_TIMEOUT = 5
shop = open_shop()
shop.incr("n")
signal.SIG_DFL = signal.SIG_IGN  # The kernel treats the first process of a container like this.
with shop.consistent_lock("report"):
    signal.raise_signal(signal.SIGTERM)
    print("continued without the lock", flush=True)
"""

IN_ANOTHER_THREAD: Final = """
import cache.exits.sigterm, ctypes

def terminate():
    while hex(ctypes.addressof(mutex)) not in open("/proc/self/syscall").read():
        os.sched_yield()
    signal.raise_signal(signal.SIGTERM)

cache.exits.sigterm.HANDLER_TIMEOUT = 0
open_shop().incr("n")
lock, mutex = ctypes.CDLL(None).pthread_mutex_lock, ctypes.create_string_buffer(64)
lock(mutex)
threading.Thread(target=terminate).start()
lock(mutex)
"""

RECIPES_PAGE: Final = (ROOT / "docs/recipes.md").read_text()
RECIPE_MAIN: Final = re.findall(
    r"(?s)A script with an event loop:.*?(async def main.*?)```", RECIPES_PAGE
)[0].replace('"cluster://siblings/shop"', "URL + sys.argv[1]")

ASYNC_RECIPE: Final = f"""
import cache

async def work(shop):
    await shop.incr("n")
    signal.raise_signal(signal.SIGTERM)
    await asyncio.Event().wait()

{RECIPE_MAIN}
"""

ASYNC_RECIPE_DURING_START: Final = f"""
import cache
from cache.cluster import Node

async def start(node, start=Node.start):
    await start(node)
    if node.config.data:  # The other node stands for the host.
        await node.map("shop").incr("n")
        signal.raise_signal(signal.SIGTERM)

async def work(shop):
    await asyncio.Event().wait()

Node.start = start
{RECIPE_MAIN}
"""

HANDLED_BY_LOOP: Final = """
async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)

open_shop().incr("n")
asyncio.run(main())
sys.exit(7)
"""

TERMINATED_BY_LAST_JOB: Final = """
from concurrent.futures import ThreadPoolExecutor
from cache.exits.hooks import are_thread_pools_stopping

def job():
    while not are_thread_pools_stopping():
        os.sched_yield()
    signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
    threading.Event().wait()

ThreadPoolExecutor().submit(job)
"""

TERMINATED_BY_PROCESS_POOL: Final = """
open_shop()
from concurrent.futures import process

def terminate_during_exit(_):
    while not process._global_shutdown:
        os.sched_yield()
    pool._processes.popitem()[1].kill()  # It would keep the output open.
    signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
    threading.Event().wait()

pool = process.ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
readable, writable = os.pipe()
pool.submit(os.read, readable, 1).add_done_callback(terminate_during_exit)
os.write(writable, b"!")
"""

ASYNC_TERMINATED: Final = """
import cache

async def main():
    async with cache.open(URL + sys.argv[1]) as shop:
        await shop.incr("n")
        signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()

asyncio.run(main())
"""

ASYNC_TASK: Final = """
import cache
from cache.cluster import Node
from cache.durable import App

url = URL + sys.argv[1] + "&data_dir=" + sys.argv[1] + "/data"
shop, jobs, is_recorded = cache.open(url), App(url), asyncio.Event()

async def close_slowly(node, close=Node.close):
    await asyncio.sleep(0.5)
    await close(node)

@jobs.task(retries=0)
async def work(first: int) -> str:
    if os.getpid() == first:
        await is_recorded.wait()
        Node.close = close_slowly
        signal.raise_signal(signal.SIGTERM)
    while os.getpid() == first:
        await shop.incr("n")
        await asyncio.sleep(0.001)
    return "done"

async def main():
    async with shop, jobs:
        run = await work.submit(os.getpid()) if {is_first} else jobs.run(await shop.get("run"))
        await shop.set("run", run.id)
        is_recorded.set()
        print(await run.result())

asyncio.run(main())
"""

THREAD_LIMIT: Final = """
def refuse(_):
    raise RuntimeError("can't start new thread")

def raise_at_thread_limit(number, raise_signal=signal.raise_signal):
    threading.Thread.start = refuse
    raise_signal(number)

signal.raise_signal = raise_at_thread_limit
"""

ASYNC_STOPPING: Final = """
import cache

async def main():
    await shop.incr("n")
    signal.raise_signal(signal.SIGTERM)

shop = cache.open(URL + sys.argv[1])
asyncio.new_event_loop().run_until_complete(main())
threading.Event().wait()
"""

ASYNC_ENDING: Final = """
import cache

shop = cache.open(URL + sys.argv[1])

async def main():
    await shop.set_many({key: key for key in range(5000)})
    signal.raise_signal(signal.SIGTERM)

asyncio.run(main())
"""

ASYNC_STOPPED: Final = """
import cache

shop, loop = cache.open(URL + sys.argv[1]), asyncio.new_event_loop()
loop.run_until_complete(shop.set_many({key: key for key in range(5000)}))
signal.raise_signal(signal.SIGTERM)
threading.Event().wait()
"""

ASYNC_REOPENING: Final = """
import cache

async def main():
    async with cache.open(URL + sys.argv[1]) as shop:
        await shop.incr("n")
        signal.raise_signal(signal.SIGTERM)
    while True:
        async with cache.open(URL + sys.argv[1]):
            await asyncio.Event().wait()

asyncio.run(main())
"""

ASYNC_HANDLERS: Final = """
import cache

def is_default():
    return signal.getsignal(signal.SIGTERM) is signal.SIG_DFL

async def main():
    async with cache.open(URL + sys.argv[1]):
        async with cache.open(URL + sys.argv[1]):
            pass
        print(is_default(), end=" ")
        {meanwhile}
    print(is_default())

asyncio.run(main())
"""

ALL_TASKS_CANCELLED: Final = """
import cache

async def main():
    async with cache.open(URL + sys.argv[1]) as first, {second} as second:
        await first.set_many(dict.fromkeys(range(50), 1))
        asyncio.get_running_loop().call_soon({ending})
        await asyncio.Event().wait()

asyncio.run(main())
"""

CALL_AFTER_THE_LEAVE: Final = """
import cache

shop = cache.open(URL + sys.argv[1])

async def work():
    try:
        await asyncio.Event().wait()
    finally:
        while shop.loop is not None:
            await asyncio.sleep(0)
        await shop.incr("n")

async def main():
    global working
    working = asyncio.create_task(work())
    await shop.incr("n")

asyncio.run(main())
asyncio.run(main())
"""

CALL_AT_THE_LOOPS_END: Final = """
import cache

shop = cache.open(URL + sys.argv[1])

async def rows():
    try:
        yield
    finally:
        await shop.get("n")

def work(loop, blocking):
    while not loop._executor_shutdown_called:
        os.sched_yield()
    blocking.get("n")

async def main():
    await shop.incr("n")
    loop = asyncio.get_running_loop()
    {last_step}

generator = rows()
asyncio.run(main())
os._exit(0)
"""

ABANDONED_LOOP: Final = """
import cache

async def fail():
    sys.exit(7)

async def work():
    async with asyncio.TaskGroup() as group:
        group.create_task(fail())

async def main():
    async with cache.open(URL + sys.argv[1]) as shop:
        await shop.set_many(dict.fromkeys(range(50), 1))
        await asyncio.create_task(work())

asyncio.run(main())
"""

UNSTARTED: Final = """
import cache

async def work(shop):
    try:
        await shop.get("n")
    finally:
        await shop.delete("n")

async def main():
    asyncio.create_task(work(cache.open(URL + sys.argv[1])))

asyncio.run(main())
"""

CLOSED_DURING_START: Final = """
import cache
from cache.cluster import ClusterConfig, Node
from cache.cluster.dumps.service import Dumps

async def stall(self):
    loading.set()
    await asyncio.Event().wait()

async def take_over():
    await (old := Node(ClusterConfig.local(partition_count=8))).start()
    await old.map("shop").set("n", 1)
    Dumps._send_found = stall
    opening = asyncio.create_task(cache.open(f"{URL}&peers={old.address}").open())
    await loading.wait()
    print((await old.drain()).complete, opening.done())

loop, loading = asyncio.new_event_loop(), asyncio.Event()
loop.run_until_complete(take_over())
loop.close()
"""

USED_AT_EXIT: Final = """
import atexit, cache

shop, loop = cache.open(URL + sys.argv[1]), asyncio.new_event_loop()
atexit.register(lambda: loop.run_until_complete(shop.incr("n")))
loop.run_until_complete(shop.incr("n"))
"""

USED_AFTER_THE_DUMP: Final = """
import atexit, cache

@atexit.register
def use_and_close():
    try:
        loop.run_until_complete(shop.incr("n"))
    except cache.ClosedError:
        print("rejected")
    loop.run_until_complete(shop.close())

shop, loop = cache.open(URL + sys.argv[1]), asyncio.new_event_loop()
loop.run_until_complete(shop.incr("n"))
"""

SIGTERM_IN_THE_LAST_DUMP: Final = """
import cache
from cache.cluster.dumps import writing

def refuse(_):
    raise RuntimeError("can't create new thread at interpreter shutdown")  # As Python 3.12.1 does.

def append(*arguments, append=writing.append):
    signal.raise_signal(signal.SIGTERM)
    append(*arguments)

asyncio.new_event_loop().run_until_complete(cache.open(URL + sys.argv[1]).incr("n"))
threading.Thread.start, writing.append = refuse, append
"""

STOPPED_LOOP: Final = """
import cache

shop, loop = cache.open(URL + sys.argv[1]), asyncio.new_event_loop()
loop.run_until_complete(shop.incr("n"))
{ending}
shop.node._services.replication.validity.until -= {idle}
"""

WRITING_THROUGH: Final = """
from cache.cluster import ClusterConfig, StoreConfig
from cache.cluster.opened import ClusterCache
from cache.testing import RecordingStore

store = RecordingStore()

def member(*peers):
    stores = {"shop": StoreConfig(store=store, write="through")}
    config = ClusterConfig.local(dump_dir=sys.argv[1], partition_count=1, stores=stores, peers=peers)
    return ClusterCache(config, "shop")

async def begin_write():
    global backup, writing
    await shop.set_many({"kept": 1, "written": 1})
    await (backup := member(shop.node.address)).open()
    while len(shop.node.partition_table().rows[0].replicas) < 2:
        await asyncio.sleep(0)
    store.after = 3600
    writing = asyncio.create_task(shop.set("written", 2))
    while store.rows["written"] != 2:
        await asyncio.sleep(0)

shop, loop = member(), asyncio.new_event_loop()
"""

INTERRUPTED_LEAVE: Final = """
import cache, cache.cluster.dumps.writing as module

module.os = os

def interrupt(*arguments):
    module.{function} = original
    {ending}
    return original(*arguments)

async def main():
    async with cache.open(URL + sys.argv[1]) as shop:
        await shop.set_many(dict.fromkeys(range(50), 1))
        module.{function} = interrupt

original = module.{function}
asyncio.run(main())
"""

HANDLED: Final = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
"""

TWICE: Final = """
from cache.cluster import Node

async def close(node, close=Node.close):
    os.kill(os.getpid(), signal.SIGTERM)
    await close(node)

Node.close = close
"""

LEAVING: Final = """
from cache.cluster import Node

async def close(node, close=Node.close):
    signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
    await close(node)
    os._exit(7)

Node.close = close
"""

NO_THREADS: Final = """
import atexit

def refuse(_):
    raise RuntimeError("can't create new thread at interpreter shutdown")  # As Python 3.12 does.

open_shop().incr("n")
atexit.register(setattr, threading.Thread, "start", refuse)
"""

INTERRUPTED: Final = """
import atexit
from cache.cluster import Node

handled = threading.Event()

def handle(*_):
    handled.set()
    sys.exit(7)

async def hand_over(node, hand_over=Node._hand_over):
    handled.clear()
    while not handled.wait(0.1):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
    return await hand_over(node)

atexit.register(os._exit, 7)  # Runs after the exit hook of the cache.
signal.signal(signal.SIGTERM, handle)
Node._hand_over = hand_over
"""

INTERRUPTED_TASK: Final = """
from cache.durable import App, SyncApp

def handle(*_):
    handled.set()
    sys.exit(7)

async def close(app, close=App.close):
    while not handled.wait(0.1):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
    await close(app)

def work():
    signal.signal(signal.SIGTERM, handle)
    shop.incr("n")
    jobs.start()

context = multiprocessing.get_context("fork")
handled, App.close = context.Event(), close
shop, jobs = open_shop(), SyncApp(App("local://"))
child = context.Process(target=work)
child.start()
child.join()
sys.exit(7 if handled.is_set() else 0)
"""

CLOSING: Final = """
with open_shop() as shop:
    shop.set_many({key: key for key in range(5000)})  # The dump takes many iterations of the loop.
    shop.incr("n")
"""

TOO_LATE: Final = """
import atexit
atexit.register(lambda: print(shop.incr("n")))
shop = open_shop()
"""

RESOLVING: Final = """
import atexit
from cache.lookups import resolve
loop = asyncio.new_event_loop()
loop.run_until_complete(resolve("localhost"))
atexit.register(lambda: print(bool(loop.run_until_complete(resolve("localhost")))))
"""

SILENT_NAME_SERVER: Final = """
import atexit, socket
from cache.cluster.transport.names import Resolver

def refuse(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")

def resolve():
    print(loop.run_until_complete(resolver.resolve("localhost")).hosts[0])

loop, resolver = asyncio.new_event_loop(), Resolver()
resolve()
socket.getaddrinfo = lambda *_: threading.Event().wait()
atexit.register(resolve)
"""

STORING: Final = """
from concurrent.futures import ThreadPoolExecutor
from cache.cluster import MapStore, StoreConfig

class Rows(MapStore):
    pool = ThreadPoolExecutor(1)  # Django's async ORM has one, too.

    async def load(self, key): ...

    async def delete(self, key, version): ...

    async def store(self, key, value, version):
        await asyncio.get_running_loop().run_in_executor(self.pool, print, key, value)

stores = {"shop": StoreConfig(store=Rows(), write="behind", delay=60)}
shop = SyncCache.open(URL + sys.argv[1], stores=stores)
shop.set("ada", 1)
"""

UVICORN: Final = """
import uvicorn

async def app(scope, receive, send):
    await receive()
    await asyncio.to_thread(lambda: open_shop().incr("n"))
    await send({"type": "lifespan.startup.complete"})
    os.kill(os.getpid(), signal.SIGTERM)
    await receive()
    await send({"type": "lifespan.shutdown.complete"})

uvicorn.run(app, port=0)
"""

UVICORN_BEHIND_A_HANDLER: Final = UVICORN.replace(
    "    await asyncio.to_thread",
    "    previous = signal.signal(signal.SIGTERM, lambda *arguments: previous(*arguments))\n"
    "    await asyncio.to_thread",
)

OUTLIVES_UVICORN: Final = """
import cache.exits.sigterm, uvicorn

async def serve_beside_other_work(server, *, sockets=None, serve=uvicorn.Server.serve):
    await asyncio.gather(serve(server), asyncio.wait_for(asyncio.Event().wait(), 30))

cache.exits.sigterm.THREADS_TIMEOUT = 0
uvicorn.Server.serve = serve_beside_other_work
signal.signal(signal.SIGINT, signal.default_int_handler)
"""

HELD: Final = """
import cache.exits.sigterm
from cache.cluster import Node

cache.exits.sigterm.THREADS_TIMEOUT = 0
closed = threading.Event()

async def close(node, close=Node.close):
    await close(node)
    closed.set()

Node.close = close

def hold():
    closed.wait(30) or os._exit(9)

def leave_if_held(self, leave=cache.exits.sigterm._UvicornSignals._leave_if_held):
    exiting.wait()
    leave(self)

exiting = threading.Event()
threading._register_atexit(exiting.set)
cache.exits.sigterm._UvicornSignals._leave_if_held = leave_if_held
"""

BY_THREAD: Final = """
threading.Thread(target=hold).start()
"""

BY_EXECUTOR: Final = """
from concurrent.futures import ThreadPoolExecutor

pool = ThreadPoolExecutor()
threading.Thread(target=pool.submit, args=[hold], daemon=True).start()
"""

CHILD: Final = """
shop = open_shop()
shop.set_many({key: key for key in range(200)})

async def owned():
    return shop.cache.node.stats().owned

def work():
    import asyncio

    shop.start()
    while not asyncio.run_coroutine_threadsafe(owned(), shop.cache.loop).result():
        shop.get(1)
    with shop.consistent_lock("x"):
        shop.set(200, 200)
"""

FORKED: Final = """
child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
print(child.exitcode, shop.size())
"""

CELERY: Final = """
from billiard.pool import Pool
from celery.concurrency.prefork import process_destructor
from celery.signals import worker_process_shutdown

@worker_process_shutdown.connect
def count(**_):
    shop.incr("n")

pool = Pool(1, on_process_exit=process_destructor)
pool.apply(work)
pool.close()
pool.join()
print(shop.get("n"), shop.size())
"""

CELERY_CHILD_TERMINATED: Final = """
from billiard.pool import EX_RECYCLE
from celery.concurrency.prefork import process_destructor

open_shop().incr("n")
process_destructor(os.getpid(), EX_RECYCLE)
other = threading.Thread(target=lambda: (blocked.wait(), signal.raise_signal(signal.SIGTERM)))
blocked = threading.Event()
other.start()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
blocked.set()
other.join()
print("unlocked", flush=True)
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
threading.Event().wait(30)
"""

CELERY_CHILD_SIGNALLED_TWICE: Final = """
import celery.signals
from billiard.common import reset_signals

open_shop().incr("n")
signal.signal(signal.SIGQUIT, signal.SIG_DFL)  # A shell's background job ignores it.
reset_signals()
try:
    signal.raise_signal(signal.{first})
except SystemExit:
    signal.raise_signal(signal.SIGTERM)
    threading.Event().wait(30)
"""

CELERY_CHILD_CALLS_LATE: Final = """
from cache.errors import ClosedError
from celery.concurrency.prefork import process_destructor
from celery.signals import worker_process_shutdown

@worker_process_shutdown.connect
def count(**_):
    try:
        print(shop.incr("n"), flush=True)
    except ClosedError:
        print("closed", flush=True)

shop = open_shop()
{before}
process_destructor(os.getpid(), 0)
os._exit(0)
"""

CELERY_RESTARTS: Final = """
from celery import Celery, signals

app, shop = Celery(broker="memory://"), open_shop()
signals.worker_ready.connect(lambda **_: ({in_worker}, signal.raise_signal(signal.SIGHUP)), weak=False)
os.execv = lambda *_: os._exit(7)
{in_import}
app.worker_main(["--quiet", "worker", "--pool=solo"])
"""

FORKED_AND_IDLE: Final = """
open_shop().incr("n")
if os.fork():
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""

FORKING_TWICE: Final = """
from cache.forks import watch

class Owner: ...

def fork():
    if not (pid := os.fork()):
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))

def overtake(_):
    if threading.current_thread() is threading.main_thread():
        other = threading.Thread(target=fork)
        other.start()
        other.join()

watch(owner := Owner(), lambda _: os._exit(7), before=overtake, in_parent=lambda _: print("free"))
fork()
"""

TERMINATED_AT_BIRTH: Final = """
from cache.exits.sigterm import call_at_sigterm
from cache.forks import watch

class Owner: ...

watch(owner := Owner(), lambda _: signal.raise_signal(signal.SIGTERM))
call_at_sigterm(lambda: os._exit(7))
if not (pid := os.fork()):
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
print(signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, []))
"""

TERMINATED_CHILD: Final = """
def work(work=work):
    print(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL, flush=True)
    work()
    signal.raise_signal(signal.SIGTERM)
    threading.Event().wait()
"""

STUCK_CHILD: Final = """
with open(sys.argv[1] + "/stuck.py", "w") as module:
    module.write('''
import cache.exits.sigterm, ctypes

cache.exits.sigterm.HANDLER_TIMEOUT = 0
shop = cache.SyncCache.open(%r)

def work(parent):
    shop.incr("n")
    lock, mutex = ctypes.CDLL(None).pthread_mutex_lock, ctypes.create_string_buffer(64)
    lock(mutex)
    parent.send(ctypes.addressof(mutex))
    lock(mutex)  # No signal ends this call.
''' % (URL + sys.argv[1]))
sys.path.append(sys.argv[1])
import stuck

ours, theirs = multiprocessing.Pipe()
child = multiprocessing.get_context("{method}").Process(target=stuck.work, args=[theirs])
child.start()
mutex = hex(ours.recv())
while mutex not in open("/proc/%d/syscall" % child.pid).read():
    child.join(0.01)
child.terminate()
child.join(30)
print(child.exitcode)
child.kill()
"""

POOL: Final = """
from concurrent.futures import ProcessPoolExecutor

shop = open_shop()
pool = ProcessPoolExecutor(1, multiprocessing.get_context("{method}"))
count = "import cache; cache.SyncCache.shared(%r).incr('n')" % (URL + sys.argv[1])
child = pool.submit(os.getpid).result()
"""

LEAVES_EARLY: Final = """
from cache.background import loop_thread

def count_in_pool():
    print(type(pool.submit(exec, count).exception()).__name__)

shop.incr("n")
{before}
loop_thread().exit_early()
count_in_pool()
os.kill(child, signal.SIGKILL)
"""

ORPHANED: Final = """
from cache.background import loop_thread

def count_and_kill():
    shop.incr("n")
    thread = loop_thread()._thread
    os.kill(os.getppid(), signal.SIGKILL)
    thread.join(60)
    os._exit(0)

shop = open_shop()
multiprocessing.get_context("fork").Pool(1).apply(count_and_kill)
"""

REPLACED_WHILE_LEAVING: Final = """
from cache.exits.sigterm import call_at_sigterm

def hold():
    started.release()
    threading.Event().wait(60)
    print("orphan", flush=True)
    os._exit(0)

def leave():
    os.kill(first.pid, signal.SIGTERM)
    started.acquire()

context = multiprocessing.get_context("fork")
started = context.Semaphore(0)
pool = context.Pool(1, hold)
started.acquire()
[first] = multiprocessing.active_children()
call_at_sigterm(leave)
signal.raise_signal(signal.SIGTERM)
threading.Event().wait()
"""

TERMINATED_POOL: Final = """
from cache.exits.pools import terminate_pools

pool = multiprocessing.get_context("fork").Pool(1)
terminate_pools()
pool._worker_handler.join(30)
print(pool._worker_handler.is_alive(), flush=True)
os._exit(0)
"""

INHERITED_POOL: Final = """
from cache.exits.pools import terminate_pools

pool = multiprocessing.get_context("fork").Pool(1)
if not os.fork():
    multiprocessing.process.BaseProcess.terminate = lambda _: print("terminated", flush=True)
    terminate_pools()
    os._exit(0)
os.wait()
"""

ORPHANED_BEFORE_FIRST_CALL: Final = """
def kill_and_count():
    os.kill(parent := os.getppid(), signal.SIGKILL)
    while os.getppid() == parent:
        os.sched_yield()
    try:
        print(open_shop().incr("n"), flush=True)
    except Exception as error:
        print(type(error).__name__, flush=True)
    os._exit(0)

multiprocessing.get_context("fork").Pool(1).apply(kill_and_count)
"""

FORKED_DURING_IMPORT: Final = """
import cache.forks, time

cache.forks.IMPORT_TIMEOUT = 50  # A loaded machine imports slowly.
importing, forked = threading.Event(), threading.Event()

def pause_import(event, arguments):
    if event == "import" and arguments[0] == "cache.cluster.node" and not importing.is_set():
        importing.set()
        forked.wait()

def count():
    signal.alarm(30)
    open_shop().incr("n")

# The import continues when the fork has happened, or when the fork waits for it.
time.sleep = lambda seconds, sleep=time.sleep: (forked.set(), sleep(seconds))
sys.addaudithook(pause_import)
threading.Thread(target=lambda: open_shop().incr("n")).start()
importing.wait()
child = multiprocessing.get_context("fork").Process(target=count)
child.start()
forked.set()
child.join()
print(child.exitcode)
"""

TERMINATED_WITH_POOL: Final = """
pool.submit(exec, count).result()

def kill_child_too(_, raise_signal=signal.raise_signal):
    os.kill(child, signal.SIGKILL)
    raise_signal(signal.SIGTERM)

signal.raise_signal = kill_child_too
os.kill(os.getpid(), signal.SIGTERM)
threading.Event().wait()
"""

ASYNC_IN_POOL: Final = """
count = '''
import asyncio, threading, cache
if not hasattr(cache, "own"):
    cache.own = cache.open(%r), asyncio.new_event_loop()
    threading.Thread(target=cache.own[1].run_forever, daemon=True).start()
asyncio.run_coroutine_threadsafe(cache.own[0].incr("n"), cache.own[1]).result()
''' % (URL + sys.argv[1])
"""

ASYNC_JOB: Final = """
import cache

async def job():
    await shop.incr("n")
    parent.send("counted")
    if {keeps_running}:
        await asyncio.Event().wait()

def work():
    global shop
    shop = cache.open(URL + sys.argv[1])
    asyncio.new_event_loop().run_until_complete(job())

child, parent = multiprocessing.Pipe()
with multiprocessing.get_context("fork").Pool(1) as pool:  # Its end sends SIGTERM.
    result = pool.apply_async(work)
    child.recv()
    if not {keeps_running}:
        result.get()
        pool.apply_async(exec, ["import __main__; __main__.parent.send('busy'); __main__.signal.pause()"])
        child.recv()
"""

UNCLOSED_IN_POOL: Final = """
from concurrent.futures import ProcessPoolExecutor

count = "import asyncio, cache; asyncio.new_event_loop().run_until_complete(cache.open(%r).incr('n'))"
with ProcessPoolExecutor(1, multiprocessing.get_context("{method}")) as pool:
    pool.submit(exec, count % (URL + sys.argv[1])).result()
"""

WARMED_UP: Final = """
from concurrent.futures import ProcessPoolExecutor

with open(sys.argv[1] + "/warm.py", "w") as module:
    print("import cache; shop = cache.SyncCache.shared(%r)" % (URL + sys.argv[1]), file=module)
    print("shop.incr('n')", "def begin(): pass", sep="\\n", file=module)
sys.path.append(sys.argv[1])
os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
import warm

multiprocessing.set_forkserver_preload({preload})
pool = ProcessPoolExecutor(1, multiprocessing.get_context("{method}"), warm.begin)
child = pool.submit(os.getpid).result()
count = "import warm; warm.shop.incr('n')"
"""

POOL_ENDS: Final = """
from multiprocessing import forkserver

pool.submit(exec, count).result()
pool.shutdown()
warm.shop.close()
os.kill(forkserver._forkserver._forkserver_pid, signal.SIGKILL)
"""

GUNICORN_CHILD_TERMINATED_AT_BIRTH: Final = """
import tempfile, types
import cache.exits.gunicorn
from cache.forks import watch

class Worker:
    alive, max_requests, cfg = True, 1, types.SimpleNamespace(graceful_timeout=30, timeout=0)
    pid, tmp = os.getpid(), tempfile.TemporaryFile()

    def handle(self, *_): ...

def wait_readable(pipe, timeout, wait=cache.exits.gunicorn.wait_readable):
    forked.wait()
    os._exit(wait(pipe, timeout=0))

forked, cache.exits.gunicorn.wait_readable = threading.Event(), wait_readable
watch(owner := Worker(), lambda _: signal.raise_signal(signal.SIGTERM))
for number in signal.SIGTERM, signal.SIGABRT:
    signal.signal(number, Worker().handle)
assert cache.exits.gunicorn.call_before_kill(print)
if not os.fork():
    os._exit(0)
os.wait()
forked.set()
threading.Event().wait()
"""

GUNICORN_CHILD_BEFORE_FIRST_CALL: Final = """
import tempfile, types
import cache.exits.gunicorn

class Worker:
    pid, alive, nr, max_requests = os.getpid(), {alive}, 0, 1
    cfg, tmp = types.SimpleNamespace(graceful_timeout=0, timeout=0), tempfile.TemporaryFile()

    def handle(self, *_):
        self.alive = False

def wait_readable(pipe, timeout):
    if os.getpid() == worker.pid:
        threading.Event().wait()
    if next(checks):
        os._exit(0)

def leave(task_timeout):
    os._exit(7)

worker, checks, cache.exits.gunicorn.wait_readable = Worker(), iter([0, 1]), wait_readable
for number in signal.SIGTERM, signal.SIGABRT:
    signal.signal(number, worker.handle)
cache.exits.gunicorn.call_before_kill(leave)
if not os.fork():
    {in_child}
    cache.exits.gunicorn.call_before_kill(leave)
    threading.Event().wait()
print(os.waitstatus_to_exitcode(os.wait()[1]))
"""

UVICORN_CHILD_BEFORE_FIRST_CALL: Final = """
import uvicorn
from cache.exits.sigterm import call_at_sigterm

def leave():
    os._exit(7)

def work():
    {in_child}
    call_at_sigterm(leave)

server = uvicorn.Server(uvicorn.Config(None))
signal.signal(signal.SIGTERM, server.handle_exit)
call_at_sigterm(leave)
signal.raise_signal(signal.SIGTERM)
child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
print(child.exitcode)
"""

UVICORN_WITH_CHILD: Final = """
import cache.exits.sigterm, multiprocessing.util, uvicorn

cache.exits.sigterm.THREADS_TIMEOUT = 0
ours, theirs = multiprocessing.Pipe()
exiting = threading.Event()
multiprocessing.util.Finalize(None, exiting.set, exitpriority=0)

def leave_if_held(self, leave=cache.exits.sigterm._UvicornSignals._leave_if_held):
    exiting.wait()
    leave(self)

cache.exits.sigterm._UvicornSignals._leave_if_held = leave_if_held

def work():
    ours.close()
    {in_child}
    theirs.send("ready")
    theirs.poll(30)

async def app(scope, receive, send):
    await receive()
    await asyncio.to_thread(lambda: open_shop().incr("n"))
    child = multiprocessing.get_context("fork").Process(target=work, daemon=True)
    await asyncio.to_thread(child.start)
    ours.recv()
    {in_parent}
    await send(dict(type="lifespan.startup.complete"))
    os.kill(os.getpid(), signal.SIGTERM)
    await receive()
    await send(dict(type="lifespan.shutdown.complete"))

uvicorn.run(app, port=0)
"""

OUTLIVING_THREAD: Final = """
def count():
    threading.main_thread().join()
    shop.incr("n")

def work():
    shop.incr("n")
    threading.Thread(target=count).start()

shop = open_shop()
multiprocessing.get_context("fork").Process(target=work).start()
"""

CHILD_WITHOUT_DATA: Final = """
def count():
    SyncCache.open(URL + sys.argv[1] + "&data=false").incr("n")
    theirs.send("counted")
    theirs.recv()

ours, theirs = multiprocessing.Pipe()
child = multiprocessing.get_context("fork").Process(target=count)
with open_shop() as shop:
    shop.incr("n")
    child.start()
    ours.recv()
child.kill()
"""

PRINTING_WARNINGS: Final = """
import logging

logging.lastResort.emit = lambda record: print(record.msg.split()[0])
"""

CHAINED: Final = """
def handle(*arguments):
    print("handled", flush=True)
    previous(*arguments)

shop = open_shop()
previous = signal.signal(signal.SIGTERM, handle)
"""

CHAINED_IN_THREAD: Final = """
import cache.exits.sigterm

def fail(raised):
    print(raised.exc_value, flush=True)
    os._exit(9)

cache.exits.sigterm.HANDLER_TIMEOUT, threading.excepthook = 0, fail
(shop := open_shop()).incr("n")
previous = signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=previous).start())
signal.raise_signal(signal.SIGTERM)
threading.Event().wait()
"""


@pytest.fixture
def run() -> Iterator[Run]:
    """Run programs of one application; give the exit status and the output of each."""
    with tempfile.TemporaryDirectory(prefix="pc") as folder:

        def run(program: str) -> tuple[int, str]:
            command = [sys.executable, "-c", PRELUDE + program, folder]
            done = subprocess.run(
                command,
                env={**os.environ, "ADDRESS": host_address(folder)},
                stdout=subprocess.PIPE,
                text=True,
                timeout=90,
                check=False,
            )
            return done.returncode, done.stdout.strip()

        yield run


@pytest.mark.parametrize(
    ("program", "status"),
    [
        (TERMINATED, -signal.SIGTERM),
        (HANDLED + TERMINATED, 7),
        (HALF_IMPORTED + TERMINATED, -signal.SIGTERM),
        (ASYNC_TERMINATED, -signal.SIGTERM),
        ("open_shop()" + ASYNC_TERMINATED, -signal.SIGTERM),
        (THREAD_LIMIT + ASYNC_TERMINATED, -signal.SIGTERM),
        ("open_shop()" + THREAD_LIMIT + ASYNC_TERMINATED, -signal.SIGTERM),
        (THREAD_LIMIT + ASYNC_STOPPING, -signal.SIGTERM),
        (ASYNC_REOPENING, -signal.SIGTERM),
        (TERMINATED.replace("SIGTERM", "SIGHUP"), -signal.SIGTERM),
        (ASYNC_TERMINATED.replace("SIGTERM", "SIGHUP"), -signal.SIGTERM),
        ("open_shop()" + UVICORN.replace("SIGTERM", "SIGHUP"), 0),
        (TWICE + ASYNC_RECIPE, 1),
        (TWICE + ASYNC_RECIPE_DURING_START, 1),
        (UVICORN, 0),
        (HANDLED + UVICORN, 7),
        (UVICORN_BEHIND_A_HANDLER, 0),
        (OUTLIVES_UVICORN + UVICORN, -signal.SIGTERM),
        (HELD + BY_THREAD + UVICORN, 0),
        (HELD + BY_EXECUTOR + UVICORN, 0),
        (TWICE + TERMINATED, -signal.SIGTERM),
        (LEAVING + UVICORN, 7),
        (LEAVING + NO_THREADS, 7),
        (LEAVING + HANDLED_BY_LOOP, 7),
        (TERMINATED_BY_LAST_JOB + HANDLED_BY_LOOP, -signal.SIGTERM),
        (TERMINATED_BY_PROCESS_POOL + HANDLED_BY_LOOP, -signal.SIGTERM),
        (INTERRUPTED + TERMINATED, 7),
        (INTERRUPTED + CLOSING, 7),
        (INTERRUPTED_TASK, 7),
    ],
    ids=[
        "no handler",
        "the application's handler",
        "while another thread imports multiprocessing",
        "an async cache without a handler",
        "an async cache beside a blocking one",
        "async at the thread limit",
        "async and blocking at the thread limit",
        "a stopped loop at the thread limit",
        "an async cache that is opened again",
        "SIGHUP",
        "SIGHUP with an async cache",
        "SIGHUP under uvicorn",
        "the recipe for a script with an event loop",
        "the same recipe before the start returns",
        "uvicorn",
        "uvicorn and the application's handler",
        "a handler that calls uvicorn's",
        "uvicorn beside other work",
        "uvicorn with a thread that delays the exit",
        "uvicorn with an executor that a daemon has started",
        "twice",
        "again after uvicorn has restored the default",
        "during an exit that starts no threads",
        "during the exit, after asyncio has removed the handler",
        "during the wait for a thread pool, after asyncio has removed the handler",
        "during the wait for a process pool that was imported after the cache had opened",
        "the application's handler during the exit",
        "the application's handler during close",
        "the application's handler while the exit waits for tasks",
    ],
)
def test_sigterm_keeps_the_entries(run: Run, program: str, status: int) -> None:
    """The next process counts on."""
    assert (status, "") == run(program)

    assert (0, "2") == run("print(open_shop().incr('n'))")


def test_sigterm_costs_the_task_of_an_async_app_no_attempt(run: Run) -> None:
    """The task would fail if it used the cache during the leave."""
    run(ASYNC_TASK.format(is_first=True))

    assert (0, "done") == run(ASYNC_TASK.format(is_first=False))


def test_a_program_that_ends_after_sigterm_at_the_thread_limit_gets_no_sigalrm(run: Run) -> None:
    """The end of the program races with the end by SIGTERM, and either may win."""
    status, _ = run(THREAD_LIMIT + ASYNC_TERMINATED.replace("await asyncio.Event().wait()", ""))

    assert status in (0, -signal.SIGTERM)
    assert (0, "2") == run("print(open_shop().incr('n'))")


@pytest.mark.parametrize(
    ("second", "ending", "status"),
    [
        ("first", "sys.exit, 7", 7),
        ("cache.open(URL + sys.argv[1])", "sys.exit, 7", 7),
        ("first", "lambda: [task.cancel() for task in asyncio.all_tasks()]", 1),
    ],
    ids=["sys.exit", "two members", "the application"],
)
def test_an_async_cache_keeps_the_entries_when_all_tasks_are_cancelled(
    run: Run, second: str, ending: str, status: int
) -> None:
    """`asyncio.run` cancels the member's tasks together with the one that is in `async with`."""
    assert (status, "") == run(ALL_TASKS_CANCELLED.format(second=second, ending=ending))

    assert (0, "50") == run("print(len(open_shop().get_many(range(50))))")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "ending"),
    [
        ("_blocks", "asyncio.get_running_loop().call_soon(sys.exit, 7)"),
        ("_blocks", "sys.exit(7)"),
        ("footprint_of", "sys.exit(7)"),
        ("os.fdopen", "sys.exit(7)"),
    ],
    ids=["all tasks are cancelled", "a handler exits", "before the announcement", "a draft exists"],
)
def test_an_async_cache_keeps_the_entries_when_its_loop_ends_during_the_leave(
    run: Run, function: str, ending: str
) -> None:
    assert (7, "") == run(INTERRUPTED_LEAVE.format(function=function, ending=ending))

    assert (0, "50") == run("print(len(open_shop().get_many(range(50))))")


@pytest.mark.slow
def test_a_call_does_not_wait_for_a_start_that_was_cancelled_before_its_first_step(
    run: Run,
) -> None:
    """The first call comes in the last iteration of the loop, and the task's clean-up calls again."""
    assert (0, "") == run(UNSTARTED)


@pytest.mark.slow
def test_a_member_that_a_cancelled_task_starts_leaves_with_its_loop(run: Run) -> None:
    """`asyncio.run` cancels the tasks only once, so it misses those of the new member."""
    assert (0, "") == run(CALL_AFTER_THE_LEAVE)

    assert (0, "5") == run("print(open_shop().incr('n'))")


@pytest.mark.slow
@pytest.mark.parametrize(
    "last_step",
    ["await anext(generator)", "loop.run_in_executor(None, work, loop, SyncCache(shop))"],
    ids=["generator", "thread"],
)
def test_a_call_in_the_last_steps_of_a_loop_does_not_take_the_dump(
    run: Run, last_step: str
) -> None:
    """`asyncio.run` closes generators and waits for threads after it has cancelled the tasks."""
    assert (0, "") == run(CALL_AT_THE_LOOPS_END.format(last_step=last_step))

    assert (0, "2") == run("print(open_shop().incr('n'))")


@pytest.mark.slow
def test_an_async_cache_keeps_the_entries_when_the_clean_up_of_its_loop_is_interrupted(
    run: Run,
) -> None:
    """The `TaskGroup` raises `SystemExit` a second time, and `asyncio.run` then closes the loop at once."""
    assert (7, "") == run(ABANDONED_LOOP)

    assert (0, "50") == run("print(len(open_shop().get_many(range(50))))")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "idle", "count"),
    [("loop.close()", 0, "1"), ("", 0, "1"), ("", 300, "1"), ("loop.close()", 3600, "None")],
)
def test_the_exit_dumps_the_entries_of_a_stopped_loop_unless_they_are_old(
    run: Run, ending: str, idle: int, count: str
) -> None:
    assert (0, "") == run(STOPPED_LOOP.format(ending=ending, idle=idle))

    assert (0, count) == run("print(open_shop().get('n'))")


@pytest.mark.slow
@pytest.mark.parametrize(("ignored", "status"), [("SIGHUP", 0), ("SIGTERM", -signal.SIGHUP)])
def test_sighup_keeps_its_effect_if_a_signal_is_ignored(
    run: Run, ignored: str, status: int
) -> None:
    ignore = f"signal.signal(signal.{ignored}, signal.SIG_IGN)\n"

    assert (status, "") == run(ignore + "open_shop().incr('n'); signal.raise_signal(signal.SIGHUP)")


@pytest.mark.slow
@pytest.mark.parametrize("program", [ASYNC_ENDING, ASYNC_STOPPED], ids=["ends", "is stopped"])
def test_sigterm_waits_for_the_whole_dump_of_a_member_whose_loop(run: Run, program: str) -> None:
    """`uvicorn.Server.serve` raises the signal again as its last step."""
    assert (-signal.SIGTERM, "") == run(program)

    assert (0, "5000") == run("print(open_shop().size())")


@pytest.mark.slow
def test_a_member_acknowledges_no_write_after_the_exit_has_dumped_it(run: Run) -> None:
    assert (0, "rejected") == run(USED_AFTER_THE_DUMP)

    assert (0, "1") == run("print(open_shop().get('n'))")


@pytest.mark.slow
def test_sigterm_spares_the_dump_of_an_exit_that_starts_no_threads(run: Run) -> None:
    assert (0, "") == run(SIGTERM_IN_THE_LAST_DUMP)

    assert (0, "1") == run("print(open_shop().get('n'))")


@pytest.mark.slow
def test_an_exit_handler_may_still_use_a_stopped_loop(run: Run) -> None:
    assert (0, "") == run(USED_AT_EXIT)

    assert (0, "2") == run("print(open_shop().get('n'))")


@pytest.mark.slow
@pytest.mark.parametrize(("meanwhile", "is_default"), [("pass", True), ("open_shop()", False)])
def test_the_last_async_member_removes_the_handler_unless_a_blocking_cache_needs_it(
    run: Run, meanwhile: str, *, is_default: bool
) -> None:
    assert (0, f"False {is_default}") == run(ASYNC_HANDLERS.format(meanwhile=meanwhile))


@pytest.mark.slow
def test_the_exit_dumps_what_a_start_took_over_before_its_loop_was_closed(run: Run) -> None:
    url = "URL = f'cluster://127.0.0.1:0/shop?partition_count=8&dump_dir={sys.argv[1]}'\n"

    assert (0, "True False") == run(url + CLOSED_DURING_START)

    assert (0, "1") == run(url + "print(SyncCache.open(URL + '&join_timeout=1').get('n'))")


@pytest.mark.slow
def test_the_exit_dumps_a_closed_loop_whose_write_to_a_store_is_unfinished(run: Run) -> None:
    """The invalidation of that write's key cannot be sent to the backup, but the dump must have it."""
    assert (0, "") == run(WRITING_THROUGH + "loop.run_until_complete(begin_write()); loop.close()")

    read = "print(asyncio.run(shop.get_many(['kept', 'written'])))"
    # The next member may finish the write before the read. Only the old value would be wrong.
    assert run(WRITING_THROUGH + read) in ((0, "{'kept': 1}"), (0, "{'kept': 1, 'written': 2}"))


@pytest.mark.slow
def test_a_leave_at_the_end_of_a_loop_does_not_blame_the_timeout(run: Run) -> None:
    _, log = run(WRITING_THROUGH + "sys.stderr = sys.stdout; asyncio.run(begin_write())")

    assert "not handed over before the event loop ended" in log


def test_ctrl_c_ends_a_program_that_runs_uvicorn_beside_other_work(run: Run) -> None:
    """`uvicorn.run` catches the `KeyboardInterrupt`."""
    assert (0, "") == run(OUTLIVES_UVICORN + UVICORN.replace("SIGTERM", "SIGINT"))

    assert (0, "2") == run("print(open_shop().incr('n'))")


def test_a_forked_child_joins_its_parent_and_hands_its_entries_back(run: Run) -> None:
    """There is one copy of each key, and `multiprocessing` runs no `atexit`."""
    assert (0, "0 201") == run(CHILD + FORKED)


def test_a_process_of_celery_hands_its_entries_back_after_the_applications_handlers(
    run: Run,
) -> None:
    """Celery's pool runs neither `atexit` nor the finalizers of `multiprocessing`."""
    assert (0, "1 202") == run("import celery.signals" + CHILD + CELERY)


def test_a_forked_child_that_never_calls_the_cache_exits_without_a_crash(run: Run) -> None:
    """At exit, libuv joins the threads of its pool, which only the parent has."""
    pytest.importorskip("uvloop")

    assert (0, "0") == run(FORKED_AND_IDLE)


@pytest.mark.parametrize("closed", [0, 2])
def test_a_process_with_a_closed_standard_stream_exits_without_a_crash(
    run: Run, closed: int
) -> None:
    """libuv aborts the process when it closes a loop that has one of the descriptors 0 to 2."""
    pytest.importorskip("uvloop")

    assert (0, "1") == run(f"os.close({closed}); print(open_shop().incr('n'))")


@pytest.mark.parametrize(
    ("before", "answer", "count"), [("", "closed", "2"), ("shop.start()", "2", "3")]
)
def test_no_member_starts_in_a_child_of_celery_that_is_ending(
    run: Run, before: str, answer: str, count: str
) -> None:
    """Celery does not call a receiver that connects during the signal, so nothing would close it."""
    assert (0, "") == run("open_shop().incr('n')")

    assert (0, answer) == run(CELERY_CHILD_CALLS_LATE.format(before=before))

    assert (0, count) == run("print(open_shop().incr('n'))")


def test_sigterm_waits_while_a_child_of_celery_blocks_it(run: Run) -> None:
    """The child holds the lock of the pool's queue at that time, and another thread gets the signal.

    The child then exits with its own status, because Celery logs any other as an error.
    """
    recycled = 155

    assert (recycled, "unlocked") == run(CELERY_CHILD_TERMINATED)


@pytest.mark.parametrize("first", ["SIGQUIT", "SIGTERM"])
def test_a_second_signal_lets_the_member_in_a_child_of_celery_leave(run: Run, first: str) -> None:
    """A cold shutdown signals the children, which may have got a signal from systemd just before."""
    assert (os.EX_SOFTWARE, "") == run(CELERY_CHILD_SIGNALLED_TWICE.format(first=first))

    assert (0, "2") == run("print(open_shop().incr('n'))")


@pytest.mark.parametrize("place", ["in_import", "in_worker"])
def test_a_restart_of_celery_keeps_the_entries(run: Run, place: str) -> None:
    calls = {"in_import": "None", "in_worker": "None", place: "shop.incr('n')"}
    assert 7 == run(CELERY_RESTARTS.format(**calls))[0]

    assert (0, "2") == run("print(open_shop().incr('n'))")


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_sigterm_lets_the_members_in_a_pool_leave_with_their_parent(run: Run, method: str) -> None:
    """The end of a container kills the child, which gets no SIGTERM."""
    assert (-signal.SIGTERM, "") == run(POOL.format(method=method) + TERMINATED_WITH_POOL)

    assert (0, "2") == run("print(open_shop().incr('n'))")


@pytest.mark.parametrize(
    ("before", "output", "count"),
    [("count_in_pool()", "NoneType\nClosedError", "3"), ("", "ClosedError", "2")],
    ids=["a member", "its first call"],
)
@pytest.mark.parametrize("kind", ["", ASYNC_IN_POOL], ids=["blocking", "async"])
def test_a_pool_takes_no_entries_after_its_parent_has_left(
    run: Run, kind: str, before: str, output: str, count: str
) -> None:
    program = POOL.format(method="fork") + kind + LEAVES_EARLY.format(before=before)
    assert (0, output) == run(program)

    assert (0, count) == run("print(open_shop().incr('n'))")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_member_that_an_import_starts_in_a_pool_leaves_with_the_parent(
    run: Run, method: str
) -> None:
    program = WARMED_UP.format(method=method, preload=[]) + TERMINATED_WITH_POOL
    assert (-signal.SIGTERM, "") == run(program)

    assert (0, "4") == run("print(open_shop().incr('n'))")


@pytest.mark.slow
@pytest.mark.parametrize("preload", [[], ["warm"]], ids=["in the child", "in the server"])
def test_a_member_that_an_import_starts_under_a_fork_server_keeps_no_entries(
    run: Run, preload: list[str]
) -> None:
    """Python 3.14 imports the script in its fork server, which the end of a container kills."""
    assert (0, "") == run(WARMED_UP.format(method="forkserver", preload=preload) + POOL_ENDS)

    assert (0, "4") == run("print(open_shop().incr('n'))")


@pytest.mark.slow
@pytest.mark.parametrize("keeps_running", [True, False], ids=["running loop", "stopped loop"])
def test_an_async_member_in_a_pool_leaves_at_its_own_sigterm(
    run: Run, *, keeps_running: bool
) -> None:
    assert (0, "") == run(ASYNC_JOB.format(keeps_running=keeps_running))

    assert (0, "2") == run("print(open_shop().incr('n'))")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_the_end_of_a_pool_dumps_an_async_member_whose_loop_has_stopped(
    run: Run, method: str
) -> None:
    assert (0, "") == run(UNCLOSED_IN_POOL.format(method=method))

    assert (0, "2") == run("print(open_shop().incr('n'))")


def test_the_member_in_a_pool_leaves_when_its_parent_is_killed(run: Run) -> None:
    """No stop of the server would reach that child."""
    assert (-signal.SIGKILL, "") == run(ORPHANED)

    assert (0, "2") == run("print(open_shop().incr('n'))")


def test_a_worker_that_a_pool_replaces_during_the_leave_ends_with_its_parent(run: Run) -> None:
    """The SIGTERM of systemd reaches all processes, but not that worker."""
    assert (-signal.SIGTERM, "") == run(REPLACED_WHILE_LEAVING)


def test_a_terminated_pool_replaces_no_worker(run: Run) -> None:
    assert (0, "False") == run(TERMINATED_POOL)


def test_a_forked_child_leaves_the_pool_of_its_parent_alone(run: Run) -> None:
    assert (0, "") == run(INHERITED_POOL)


def test_a_pool_starts_no_member_after_its_parent_has_died(run: Run) -> None:
    """The parent is a zombie here. uWSGI collects the status of a worker only once a second."""
    assert (-signal.SIGKILL, "ClosedError") == run(ORPHANED_BEFORE_FIRST_CALL)


def test_a_child_can_use_the_cache_if_it_is_forked_while_another_thread_opens_it(run: Run) -> None:
    """The child would inherit the lock of an import that no thread finishes."""
    assert (0, "0") == run(FORKED_DURING_IMPORT)


@pytest.mark.parametrize(
    ("program", "output"),
    [
        ("open_shop().incr('n'); os._exit(0)", "dumps.missing\n1"),
        ("open_shop().incr('n')", "2"),
        (CHILD_WITHOUT_DATA, "3"),
    ],
    ids=["killed", "left", "a killed member had no data"],
)
def test_the_next_start_warns_if_a_kill_has_lost_the_entries(
    run: Run, program: str, output: str
) -> None:
    run(program)

    assert (0, output) == run(PRINTING_WARNINGS + "print(open_shop().incr('n'))")


def test_a_first_call_after_the_exit_hook_leaves_the_dump_alone(run: Run) -> None:
    run("open_shop().incr('n')")

    assert (0, "") == run(TOO_LATE)

    assert (0, "2") == run("print(open_shop().incr('n'))")


def test_host_names_are_resolved_while_the_interpreter_exits(run: Run) -> None:
    assert (0, "True") == run(RESOLVING)


@pytest.mark.parametrize("before", ["", "resolve()", "threading.Thread.start = refuse"])
def test_a_silent_name_server_does_not_block_the_exit(run: Run, before: str) -> None:
    """The lookup begins during the exit, before it, or when no thread can start, as on Python 3.12."""
    code, output = run(SILENT_NAME_SERVER + before)

    assert (0, ["127.0.0.1"] * (2 + (before == "resolve()"))) == (code, output.split())


def test_a_store_that_uses_threads_gets_the_queued_writes_at_exit(run: Run) -> None:
    """Python stops all thread pools before it runs `atexit`."""
    assert (0, "ada 1") == run(STORING)


def test_two_threads_that_fork_at_once_each_run_all_hooks(run: Run) -> None:
    assert (0, "free\n7\nfree\n7") == run(FORKING_TWICE)


def test_sigterm_ends_a_child_that_python_has_not_yet_set_up(run: Run) -> None:
    """Python discards a signal that reaches a handler this early, and `multiprocessing.Pool` then hangs."""
    assert (0, f"{-signal.SIGTERM}\nFalse") == run(TERMINATED_AT_BIRTH)


def test_a_forked_child_handles_sigterm_only_once_it_has_joined(run: Run) -> None:
    assert (0, f"True\n{-signal.SIGTERM} 201") == run(CHILD + TERMINATED_CHILD + FORKED)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_terminate_ends_a_child_that_waits_in_c_code(run: Run, method: str) -> None:
    """Python runs no handler there, and the end of `with Pool()` waits for its children."""
    assert (0, f"{128 + signal.SIGTERM}") == run(STUCK_CHILD.format(method=method))

    assert (0, "2") == run("print(open_shop().incr('n'))")


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_sigterm_ends_a_script_whose_main_thread_does_not_wake(run: Run) -> None:
    """The kernel may give the signal to any thread."""
    assert (128 + signal.SIGTERM, "") == run(IN_ANOTHER_THREAD)

    assert (0, "2") == run("print(open_shop().incr('n'))")


def test_sigterm_ends_the_first_process_of_a_container_right_after_the_leave(run: Run) -> None:
    """The leave releases the locks, so the interrupted code must not continue."""
    assert (128 + signal.SIGTERM, "") == run(AS_FIRST_PROCESS)

    assert (0, "1") == run('print(open_shop().get("n"))')


def test_sigterm_to_a_new_child_does_not_count_as_the_stop_of_gunicorns_worker(run: Run) -> None:
    """The member would leave, and the worker would serve `ClosedError` from then on."""
    assert (0, "") == run(GUNICORN_CHILD_TERMINATED_AT_BIRTH)


def test_a_child_that_ignores_terminate_does_not_keep_uvicorn_alive(run: Run) -> None:
    assert (-signal.SIGTERM, "") == run(UVICORN_WITH_CHILD.format(in_child="", in_parent=""))

    assert (0, "2") == run("print(open_shop().incr('n'))")


def test_the_member_in_a_child_of_uvicorn_leaves_at_sigterm(run: Run) -> None:
    stop = "child.terminate(); child.join(); print(child.exitcode)"
    program = UVICORN_WITH_CHILD.format(in_child="open_shop().incr('n')", in_parent=stop)
    assert (0, f"{-signal.SIGTERM}") == run(program)

    assert (0, "3") == run("print(open_shop().incr('n'))")


@pytest.mark.parametrize("server", ["gunicorn", "uvicorn"])
@pytest.mark.parametrize("is_signalled", [True, False])
def test_the_child_of_a_worker_obeys_a_sigterm_from_before_its_first_call(
    run: Run, server: str, is_signalled: bool
) -> None:
    """Its parent's SIGTERM does not count, because the child may outlive a reload."""
    program = {
        "gunicorn": GUNICORN_CHILD_BEFORE_FIRST_CALL,
        "uvicorn": UVICORN_CHILD_BEFORE_FIRST_CALL,
    }[server]
    in_child = "signal.raise_signal(signal.SIGTERM)" if is_signalled else ""

    result = run(program.format(alive=is_signalled, in_child=in_child))

    assert (0, "7" if is_signalled else "0") == result


def test_a_thread_that_outlives_the_target_of_a_child_keeps_the_cache(run: Run) -> None:
    assert (0, "") == run(OUTLIVING_THREAD)

    assert (0, "3") == run("print(open_shop().incr('n'))")


def test_the_kill_of_a_child_without_data_loses_nothing(run: Run) -> None:
    """The parent leaves first, and writes a dump although that member stays."""
    assert (0, "") == run(CHILD_WITHOUT_DATA)

    assert (0, "3") == run("print(open_shop().incr('n'))")


def test_a_handler_that_calls_its_predecessor_runs_once(run: Run) -> None:
    assert (-signal.SIGTERM, "handled") == run(CHAINED + TERMINATED)


def test_a_handler_may_call_its_predecessor_from_a_thread(run: Run) -> None:
    """An application finishes its work in that thread first. Only the main thread can set a handler."""
    assert (128 + signal.SIGTERM, "") == run(CHAINED_IN_THREAD)

    assert (0, "2") == run("print(open_shop().incr('n'))")
