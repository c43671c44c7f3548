"""No call of Lua's library crashes the process, or outlasts the limit of its script by much."""

import time
from contextlib import suppress
from random import Random

import pytest

from cache.errors import CodecError
from cache.features.redis.lua import ScriptRun
from cache.features.redis.replies import ReplyError

LIST_FUNCTIONS = b"""
local names = {}
for name, value in pairs(_G) do
  if type(value) == "function" then names[#names + 1] = name end
  for own, one in pairs(type(value) == "table" and name ~= "_G" and value or {}) do
    if type(one) == "function" then names[#names + 1] = name .. "." .. own end
  end
end
table.sort(names)
return names
"""
SPARSE = "(function() return {1, " + ", ".join(f"[2^{one}]=1" for one in range(1, 31)) + "} end)()"
NUMBERS = [
    "0",
    "1",
    "-1",
    "2^31-2",
    "2^31-1",
    "-2^31",
    "2^32",
    "-5e8",
    "1e7",
    "1e308",
    "1/0",
    "0/0",
    "'2147483647'",
]
TEXTS = ["''", "'a'", "('a'):rep(1e5)", "('%1'):rep(1e5)", "'()'", "'.-.-.-b'", "'%99999s'"]
VALUES = [*NUMBERS, *TEXTS, "{}", "{3, 2, 1}", SPARSE, "nil", "type", "rawequal", "cjson.null"]


def seconds_of(script):
    began_at = time.thread_time()
    with suppress(ReplyError, CodecError):
        ScriptRun(lambda words: None, 0.05).run(script.encode(), [], [])
    return time.thread_time() - began_at


@pytest.mark.parametrize(
    "script",
    [
        "return {unpack({1, 2, 3}, 0, 2147483647)}",
        "return {unpack({}, -2147483000, 2147483000)}",
        "while true do string.rep('', 2^31 - 2) end",
        "while true do table.insert({}, -2e9, 1) end",
        f"table.remove({SPARSE}, 1)",
        f"table.foreachi({SPARSE}, redis.log)",
        "return (('a'):rep(1e6)):gsub('()()', ('%0'):rep(1e6))",
        "local s = ('a'):rep(1e3):rep(1.5e4) while true do local _ = s:upper() end",
    ],
)
def test_a_script_ends_near_its_limit(script):
    assert seconds_of(script) < 5  # Processor time, which other processes do not add to.


def test_no_arguments_crash_or_stall_a_function():
    random, names = Random(1), ScriptRun(lambda words: None, 1).run(LIST_FUNCTIONS, [], [])
    assert b"table.insert" in names

    for name in names:
        for _ in range(25):
            script = f"return {name.decode()}({', '.join(random.choices(VALUES, k=random.randint(1, 4)))})"
            assert seconds_of(script) < 5, script
