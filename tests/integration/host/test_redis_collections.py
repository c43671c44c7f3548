"""Collections, blocking pops, pipelines and scripts on the Redis port of a host."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from random import Random
from unittest.mock import patch

import pytest
import redis

import cache
from cache.cluster.hosting.host import Host
from cache.daemon.redis_port import open_port
from cache.errors import IndeterminateError
from cache.features.redis.operations import RunCommands
from cache.openings.nodes import node_of_host
from cache.urls import cluster_config
from tests.integration.host.test_redis_port import client, port, served, shop
from tests.integration.host.workers import until
from tests.support.resp_client import RawClient, encode, redis_server

__all__ = ["client", "port", "served", "shop"]  # Fixtures.


@pytest.fixture
async def raw(served):
    """A client of a port in this process, which therefore sees the test's patches."""
    host = Host(cluster_config(served), node_of_host, has_ports=True)
    opened = await open_port(host)
    async with RawClient(opened.address) as connected:
        yield connected
    await opened.close()
    await host.close()


FORMS = """
    HSET h m v; HSET h m v m v; HMSET h m v; HSETNX h m v; HGET h m; HMGET h m m; HDEL h m m; HLEN h
    HEXISTS h m; HSTRLEN h m; HINCRBY h m i; HINCRBYFLOAT h m i; HGETALL h; HKEYS h; HVALS h; HSET h m v m
    LPUSH l m m m; RPUSH l m m; LPUSHX l m; RPUSHX l m; LPOP l; RPOP l i; LLEN l; LRANGE l i i; LINDEX l i
    LSET l i m; LTRIM l i i; LREM l i m; LINSERT l BEFORE m m; LINSERT l AFTER m m; LPOS l m; RPOPLPUSH l l
    LPOS l m RANK i COUNT i; LPOS l m MAXLEN i RANK -1; LMOVE l l e e; LMPOP 2 l l e COUNT i; LRANGE l 0 -1
    SADD s m m m; SREM s m m; SCARD s; SISMEMBER s m; SMISMEMBER s m m; SMOVE s s m; SMEMBERS s; SDIFF s s
    SINTER s s; SUNION s s; SDIFFSTORE s s s; SINTERSTORE s s s; SUNIONSTORE s s s; SINTERCARD 2 s s LIMIT i
    ZADD z f m f m f m; ZADD z o f m; ZADD z o o f m f m; ZADD z o INCR f m; ZINCRBY z f m; ZREM z m; ZCARD z
    ZSCORE z m; ZMSCORE z m m; ZRANK z m; ZREVRANK z m; ZCOUNT z b b; ZRANGE z i i WITHSCORES; ZREVRANGE z i i
    ZRANGE z b b BYSCORE REV LIMIT i i; ZRANGEBYSCORE z b b WITHSCORES; ZREVRANGEBYSCORE z b b LIMIT i i
    ZRANGESTORE z z i i; ZREMRANGEBYRANK z i i; ZREMRANGEBYSCORE z b b; ZPOPMIN z; ZPOPMAX z i; ZDIFF 2 z z
    ZMPOP 2 z z MIN COUNT i; ZUNION 2 z s WITHSCORES; ZINTER 2 z z WEIGHTS 2 -1 AGGREGATE MAX WITHSCORES
    ZUNIONSTORE z 2 z z; ZINTERSTORE z 2 z s; ZDIFFSTORE z 2 z z; ZINTERCARD 2 z z LIMIT i
    ZADD lex 0 m 0 m; ZRANGEBYLEX lex n n; ZREVRANGEBYLEX lex n n; ZLEXCOUNT lex n n; ZREMRANGEBYLEX lex n n
    XADD x d m v; XADD x MAXLEN 2 d m v; XLEN x; XRANGE x - +; XREVRANGE x + d COUNT i; XDEL x 2-1
    XTRIM x MINID 2; XREAD COUNT 2 STREAMS x 1-1
    TYPE k; DEL k; RENAME k k; COPY k k REPLACE; GET k; MGET k k; APPEND k v; EXISTS k k; EXPIRE k 9999 NX
    PERSIST k; BLPOP l l 1; BRPOPLPUSH l l 1; BLMOVE l l e e 1; BZPOPMAX z z 1; BZMPOP 1 1 z MAX
""".replace("\n", ";").split(";")

WORDS = {
    **{kind: f"{kind}1 {kind}2 " * 12 + "h1 l1" for kind in "hlszx"},
    "k": "h1 l1 s1 z1 x1 l2 text",
    "m": "a b c d é",
    "v": "1 -7 2.5 text",
    "i": "0 1 2 3 -1 -2 -9 9",
    "f": "0 1 2 -1.5 0.1 1e20 inf -inf",
    "b": "1 (1 2 (2 -1.5 -inf +inf (inf bad",
    "n": "- + [b (b [d (d bad",
    "o": "NX XX GT LT CH",
    "e": "LEFT RIGHT",
    "d": "1-1 2-1 2-* 3 4-* 9-* 0-0",
}
UNORDERED = ("HGETALL", "HKEYS", "HVALS", "SMEMBERS", "SDIFF", "SINTER", "SUNION")


def random_commands(seed):
    random, forms = Random(seed), [form.split() for form in FORMS if form.strip()]
    return [
        [random.choice(WORDS.get(word, word).split()) for word in random.choice(forms)]
        for _ in range(1200)
    ]


async def reply_to(raw, words):
    if words[0].startswith("B"):  # It does not wait in a transaction.
        await raw.ask(b"MULTI"), await raw.ask(*map(str.encode, words))
        return await raw.ask(b"EXEC")
    reply = await raw.ask(*map(str.encode, words))
    return b" ".join(sorted(reply.split())) if words[0] in UNORDERED else reply


@pytest.mark.redis
@pytest.mark.parametrize("protocol", [2, 3])
async def test_random_commands_are_answered_as_by_redis(served, protocol):
    found = []
    async with (
        cache.open(served) as opened,
        redis_server() as address,
        RawClient(opened.node.resp_address) as ours,
        RawClient(address) as theirs,
    ):
        for raw in (ours, theirs):
            await raw.ask(b"HELLO", b"%d" % protocol)
        for words in random_commands(protocol):
            wanted, got = await reply_to(theirs, words), await reply_to(ours, words)
            # A wrong type and an invalid argument together may give either error.
            if {wanted[:4], got[:4]} != {b"-ERR", b"-WRO"} and wanted != got:
                found.append((" ".join(words), wanted, got))

    assert [] == found


@pytest.mark.redis
async def test_scripts_are_answered_as_by_redis(served):
    scripts = [
        "return {1, 2.9, 'a', true, false, {ok='fine'}, {err='BAD x'}, {KEYS[1], ARGV[1]}, nil, 5}",
        "return {redis.call('set', KEYS[1], 0.1), redis.call('get', KEYS[1]), redis.call('get', 'no')}",
        "redis.call('zadd', 'z', 1.5, 'a') return redis.call('zrange', 'z', 0, -1, 'withscores')",
        "redis.call('hset', 'h', 'a', 1e15) return redis.call('hgetall', 'h')",
        "return {cmsgpack.pack({1, 'a', {}, {b=0.1}}, 300), cmsgpack.unpack(cmsgpack.pack({ARGV[1]}, 2))}",
        "return redis.pcall('lpush', 'h', 1)",
        "local a, b, c = cmsgpack.unpack(cmsgpack.pack(1, nil, 3)) return {a, type(b), c}",
        "return {cjson.encode({[1]=1, [3]=3}), cjson.encode({[0.1]=1}), cjson.encode({[0]=1})}",
        "return {[true]=1}",
        "#!lua flags=no-writes,allow-stale\nreturn redis.call('get', 'no')",
        "return {('a=1'):match('(.*)=(.*)'), string.find(123, 2), ('a.b'):find('.', 1, true)}",
        "return {('f(a(b)) [x]'):gsub('%b()%s*[]%[]-%f[%w](%w)', '<%1>')}",
        "local n = 0 for _ in ('ab=12,'):rep(9999):gmatch('(%a+)=(%d+),') do n = n + 1 end return n",
        "return #(' a'):rep(50000):match('^%s*(.-)%s*$')",
        "return {pcall(redis.call, 'lpush', 'h', 1)}",
        'return cjson.encode({cjson.decode(\'{"a":[1,null,2.5,"x/y",true]}\'), 7})',
        "return {redis.sha1hex(''), tostring(3 / 1), redis.status_reply('a'), redis.call('keys', 'h*')}",
    ]
    async with (
        cache.open(served) as opened,
        redis_server() as address,
        RawClient(opened.node.resp_address) as ours,
        RawClient(address) as theirs,
    ):
        for script in scripts:
            words = b"EVAL", script.encode(), b"1", b"key", b"\xff"
            assert await theirs.ask(*words) == await ours.ask(*words), script


def blocked(client):
    return client.info("clients")["blocked_clients"]


def test_each_push_wakes_one_blocked_client(client):
    with ThreadPoolExecutor() as pool:
        pops = [pool.submit(client.blpop, ["other", "jobs"], 0) for _ in range(3)]
        until(lambda: blocked(client) == 3)

        client.rpush("jobs", "a", "b", "c")

        assert [b"a", b"b", b"c"] == sorted(pop.result()[1] for pop in pops)
    assert None is client.blpop(["jobs"], 0.01)


def test_a_blocked_read_of_a_stream_gets_only_new_entries(client):
    client.xadd("log", {"n": 1})
    with ThreadPoolExecutor() as pool:
        read = pool.submit(client.xread, {"log": "$"}, block=0)
        until(lambda: blocked(client))

        new = client.xadd("log", {"n": 2})

        assert [[b"log", [(new, {b"n": b"2"})]]] == read.result()


@pytest.mark.parametrize("size", [0, 70_000, 1_000_000])
def test_a_blocked_client_that_has_left_takes_nothing(client, port, size):
    leaver = redis.Connection(host="127.0.0.1", port=port)
    leaver.send_packed_command([encode(b"BLPOP", b"jobs", b"0") + encode(b"ECHO", b"x" * size)])
    until(lambda: blocked(client))

    leaver.disconnect()
    until(lambda: not blocked(client))
    client.rpush("jobs", "a")

    assert [b"a"] == client.lrange("jobs", 0, -1)


async def test_a_blocked_client_may_send_only_so_much(served):
    async with (
        cache.open(
            served + "&limits.resp_query_bytes_max=1MiB&limits.value_bytes_max=512KiB"
        ) as opened,
        RawClient(opened.node.resp_address) as raw,
    ):
        with suppress(ConnectionError):
            await raw.send(encode(b"BLPOP", b"jobs", b"0") + encode(b"ECHO", b"x" * 1000) * 1100)

            assert b"" == await raw.end()


@pytest.mark.parametrize(
    ("waiting", "adding"),
    [
        ("BLPOP p q 0", "RPUSH q item"),
        ("BLMPOP 0 2 p q LEFT COUNT 2", "RPUSH q item"),
        ("BZPOPMIN p q 0", "ZADD q 1 item"),
        ("XREAD BLOCK 0 STREAMS p q 0 0", "XADD q * item 1"),
    ],
)
def test_a_wait_passes_over_a_key_that_became_a_string(client, port, waiting, adding):
    waiter = redis.Connection(host="127.0.0.1", port=port, socket_timeout=30)
    waiter.send_command(*waiting.split())
    until(lambda: blocked(client))

    client.set("p", 1)
    client.execute_command(*adding.split())

    assert "item" in str(waiter.read_response())
    waiter.disconnect()


def test_a_blocked_move_reports_only_the_type_of_its_target(client):
    with ThreadPoolExecutor() as pool:
        move = pool.submit(client.blmove, "from", "to", 0)
        until(lambda: blocked(client))

        client.set("to", 1)
        client.rpush("from", "a")

        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            move.result()
    assert 1 == client.llen("from")


@pytest.mark.parametrize("prefix", [b"session:user:", b"x" * 2000], ids=["short", "long"])
def test_a_scan_pages_through_names_with_one_prefix(client, prefix):
    names = [b"%b%02d" % (prefix, number) for number in range(35)]
    client.hset("h", mapping=dict.fromkeys(names, 1))
    client.sadd("s", *names)
    client.zadd("z", dict.fromkeys(names, 1))

    for key, scan, remove in (
        ("h", client.hscan, client.hdel),
        ("s", client.sscan, client.srem),
        ("z", client.zscan, client.zrem),
    ):
        cursor, pages = None, []
        while cursor != 0:
            cursor, page = scan(key, cursor or 0, count=10)
            pages.append([one[0] if key == "z" else one for one in page])
            remove(key, pages[-1][0])

        assert [names[:10], names[10:20], names[20:30], names[30:]] == pages


async def test_a_renamed_or_copied_value_keeps_its_tags(served):
    async with cache.open(served) as opened, RawClient(opened.node.resp_address) as raw:
        first, second = opened.node.map("resp:0"), opened.node.map("resp:1")
        await first.set("a", b"1", tags=["news"])
        for command in (b"RENAME a b", b"COPY b c", b"COPY b d DB 1"):
            await raw.ask(*command.split())
        assert (2, 1) == (await first.size(), await second.size())

        await first.invalidate_tags("news"), await second.invalidate_tags("news")

        assert (0, 0) == (await first.size(), await second.size())


def test_a_collection_is_copied_to_another_database(client, port):
    client.pipeline().zadd("ranks", {"a": 1, "b": 2}).expire("ranks", 1000).execute()

    assert client.copy("ranks", "kept", destination_db=1)

    with redis.Redis("127.0.0.1", port, db=1) as other:
        assert [b"a", b"b"] == other.zrange("kept", 0, -1)
        assert 0 < other.ttl("kept") <= 1000


async def test_a_pipeline_is_one_operation_and_keeps_its_order(raw):
    sizes, apply = [], RunCommands.apply

    def counting(operation, *arguments):
        sizes.append(len(operation.commands))
        return apply(operation, *arguments)

    with patch.object(RunCommands, "apply", counting):
        await raw.send((encode(b"INCR", b"n") + encode(b"LPUSH", b"n", b"x")) * 50)
        replies = [await raw.reply() for _ in range(100)]

    assert [b":%d\r\n" % number for number in range(1, 51)] == replies[::2]
    assert all(reply.startswith(b"-WRONGTYPE") for reply in replies[1::2])
    assert 100 == max(sizes)


async def test_strings_get_the_same_replies_alone_and_in_a_pipeline(served):
    """Alone, they take the map's own paths."""
    forms = ["GET k"] * 6 + [
        "GET",
        "SET k",
        "SET k v",
        "SET k w EX 1000",
        "SET k v PXAT 1",
        "SET k v EX 0",
    ]
    forms += ["SET k x NX", "SET k y XX GET", "SET k z KEEPTTL", "LPUSH k v", "DEL k", "PERSIST k"]
    rng = Random(1)
    commands = [
        encode(*rng.choice(forms).replace(" k", f" k{rng.randrange(3)}").encode().split())
        for _ in range(400)
    ]

    async with cache.open(served) as opened, RawClient(opened.node.resp_address) as raw:
        alone = []
        for command in commands:
            await raw.send(command)
            alone.append(await raw.reply())
        await raw.ask(b"FLUSHDB")
        for first in range(0, len(commands), 5):
            await raw.send(b"".join(commands[first : first + 5]))

            assert alone[first : first + 5] == [await raw.reply() for _ in range(5)]


def test_a_refused_command_of_a_pipeline_spares_the_others(client):
    client.sadd("set", "a")
    pipeline = client.pipeline(transaction=False).incr("n").srandmember("set", -(10**9)).incr("n")

    first, refused, last = pipeline.execute(raise_on_error=False)

    assert (1, 2) == (first, last)
    assert "not applied" in str(refused)


def test_a_pipeline_with_large_replies_runs_each_command_once(client):
    client.set("large", b"x" * 100_000)
    pipeline = client.pipeline(transaction=False)
    for _ in range(20):
        pipeline.incr("n").get("large")

    assert list(range(1, 21)) == pipeline.execute()[::2]


@pytest.mark.parametrize("count", [1, 3])
async def test_a_write_with_an_unknown_outcome_closes_the_connection(raw, count):
    with patch.object(RunCommands, "apply", side_effect=IndeterminateError("no reply")):
        assert b"-TRYAGAIN no reply\r\n" == await raw.ask(b"LLEN", b"n")
        await raw.send(encode(b"PING") + encode(b"INCR", b"n") * count + encode(b"PING"))

        assert b"+PONG\r\n" == await raw.end()


async def test_connections_that_share_a_transaction_each_get_their_own_replies(raw, port):
    """One has a key that is too long, one a reply that ends the batch, and one another database."""
    await raw.ask(b"RPUSH", b"list", large := b"x" * 100_000)
    sent = {
        encode(b"INCR", b"a") * 2: [b":1\r\n", b":2\r\n"],
        encode(b"LPOP", b"list") + encode(b"INCR", b"b"): [b"$100000\r\n%b\r\n" % large, b":1\r\n"],
        encode(b"INCR", b"k" * 70_000) + encode(b"INCR", b"c"): [b"-ERR not applied", b":1\r\n"],
        encode(b"SELECT", b"1") + encode(b"INCR", b"a"): [b"+OK\r\n", b":1\r\n"],
        encode(b"INCR", b"d"): [b":1\r\n"],
    }
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(RawClient(f"127.0.0.1:{port}")) for _ in sent]
        await asyncio.gather(*map(RawClient.send, clients, sent))

        for one, replies in zip(clients, sent.values(), strict=True):
            assert replies == [(await one.reply())[: len(reply)] for reply in replies]


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("while true do pcall(function() while true do end end) end", "ran for over"),
        ("local f = function() while true do end end xpcall(f, f)", "ran for over"),
        ("local t = {} for i = 1, 70 do t = {t} end return t", "nests tables"),
        ("pcall(cjson.decode, ('['):rep(1e5))", "nests tables"),
        ("return {double=1.5}", "returns {double"),
        ("return {{map={a=1}}}", "returns {map"),
        ("pcall(string.find, ('a'):rep(3000), '(.*)a(.*)a(.*)b')", "matches a pattern"),
        ("return ('x'):rep(30000):match('(.*)=(.*)')", "matches a pattern"),
        ("return ('a'):rep(40):gsub(('a?'):rep(40) .. 'b', '')", "matches a pattern"),
        ("return ('('):rep(1e5):gmatch('%b()')()", "matches a pattern"),
        ("return (''):find(('a*'):rep(1e6))", "matches a pattern"),
        ("return ('a'):rep(4e6):find(('a'):rep(2e6) .. 'b', 1, true)", "matches a pattern"),
        ("pcall(string.rep, 'x', 2^28)", "needs over"),
        (
            "local s, t = string.rep('x', 2^20), {} for i = 1, 99 do t[i] = s end return t",
            "needs over",
        ),
    ],
)
def test_a_script_that_exceeds_a_limit_changes_nothing(client, script, error):
    with pytest.raises(redis.ResponseError, match=f"not applied: the script {error}"):
        client.eval(f"redis.call('set', 'a', 1) {script}", 0)

    assert not client.exists("a")


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (r"return cmsgpack.unpack('\146\1')", "Missing bytes"),
        (r"return cmsgpack.unpack('\129\192\1')", "number or string"),
        ("return cjson.encode({[true]=1})", "number or string"),
        ("return cjson.encode({[99]=1})", "sparse array"),
        ("return cjson.encode({1, ['1']=2})", "same text"),
        ("#!lua flags=no-writes\nreturn redis.call('set', 'a', 1)", "read-only"),
        ("#!lua flags=no-write\nreturn 1", "shebang"),
    ],
)
def test_a_script_gets_an_error_instead_of_a_wrong_result(client, script, error):
    with pytest.raises(redis.ResponseError, match=error):
        client.eval(script, 0)


def test_a_script_reaches_only_the_keys(client):
    for name in ("os", "io", "python", "debug", "require", "loadstring", "getfenv", "coroutine"):
        with pytest.raises(redis.ResponseError, match="nonexistent global"):
            client.eval(f"return {name}", 0)
    for script, error in {
        "\x1bLua": "bytecode",
        "return redis.call('flushall')": "Unknown Redis command",
        "return redis.call('eval', 'return 1', 0)": "Unknown Redis command",
        "local t = {} t[1] = t return t": "nests tables",
    }.items():
        with pytest.raises(redis.ResponseError, match=error):
            client.eval(script, 0)
    client.eval("string.len = nil", 0)

    assert 1 == client.eval("return string.len('a')", 0)


def test_a_script_publishes_after_its_commit(client):
    with client.pubsub() as subscriber:
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=10)

        client.eval("redis.call('publish', 'news', 'done')", 0)

        assert b"done" == subscriber.get_message(timeout=10)["data"]


async def test_without_lupa_a_script_names_the_extra(raw):
    with patch.dict(sys.modules, {"lupa.lua51": None}):
        assert b"cachegrid[lua]" in await raw.ask(b"SCRIPT", b"LOAD", b"return 1")


def test_python_and_clients_name_the_same_members(shop, client):
    database = cache.SyncCache(shop.cache.node.map("resp:0"))
    board, tags = database.sorted_set("board"), database.set_of("tags")
    board.add("ann", 1)
    board.add(b"\xff", 1)
    client.zadd("board", {"bob": 1})
    client.sadd("tags", "new", b"\xfe")

    assert [b"ann", b"bob"] == client.zrangebylex("board", "[a", b"[b\xff")
    assert [1, 1] == client.zmscore("board", ["ann", b"\xff"])
    assert [("ann", 1), ("bob", 1), (b"\xff", 1)] == [board.pop() for _ in range(3)]
    assert {"new", b"\xfe"} == set(tags.members())
