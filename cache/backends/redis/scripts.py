r"""The Lua scripts that the server runs atomically. Each is sent in full once, and then called by its hash.

A script stays within one hash slot, because it builds record names from the bucket's prefix, `ARGV[1]`.
`layout.py` defines the names. The records are:

    \0l<name>   hash, the lease of a load: `t` its token, `w` set if a caller waits, `k<tag>` each tag of the
                value, `x<tag>` each tag invalidated during the load, `p` set if it is a reservation, for
                which nobody waits
    \0r         sorted set of the names being loaded in this bucket, by lease expiry
    \0o<name>   string, the outcome of a load for its waiters: token, one letter, payload
    \0t<tag>    sorted set of the names that have the tag, by expiry; it expires with the last of them

A value begins with its tags (`cache.values.codec`). If a tag's record does not list the value, it counts as
absent,
because the server evicted the record and an invalidation would miss the value. For the same reason, a load
that is missing from `\0r` is not stored.

A server refuses a script only at its first write. So each script that frees memory begins with a removal,
which a full server allows, and which a replica refuses even if there is nothing to remove.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from cache.backends.redis.failures import NOT_A_NUMBER

OUTCOME_MS: Final = 2000
"""Milliseconds for which the outcome of a load is kept. Waiters poll approximately ten times in that time."""

_PRELUDE: Final = r"""
local base = ARGV[1]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local function name_of(data) return string.sub(data, #base + 1) end

local function tags_of(data)
  local head = redis.call('GETRANGE', data, 0, 2)
  if #head < 3 or string.byte(head) ~= 2 then return nil, 0 end
  local size = string.byte(head, 2) * 256 + string.byte(head, 3)
  return cmsgpack.unpack(redis.call('GETRANGE', data, 3, 2 + size)), 3 + size
end

local function unindex(name, tags)
  for _, tag in ipairs(tags) do redis.call('ZREM', base .. '\0t' .. tag, name) end
end

local function index(name, tags, ends)
  for _, tag in ipairs(tags) do
    local key = base .. '\0t' .. tag
    redis.call('ZREMRANGEBYSCORE', key, '-inf', now - 1000)
    -- Nothing reports an eviction. With three looks for each new record, about a third are left over at most.
    for _, other in ipairs(redis.call('ZRANDMEMBER', key, 3)) do
      if redis.pcall('EXISTS', base .. other) == 0 then redis.call('ZREM', key, other) end
    end
    redis.call('ZADD', key, ends or '+inf', name)
    local last = redis.call('ZRANGE', key, -1, -1, 'WITHSCORES')[2]
    if last == 'inf' then redis.call('PERSIST', key)
    else redis.call('PEXPIREAT', key, string.format('%.0f', tonumber(last) + 2000)) end
  end
end

local function is_present(data)
  if redis.call('EXISTS', data) == 0 then return false end
  local name = name_of(data)
  for _, tag in ipairs(tags_of(data) or {}) do
    if not redis.call('ZSCORE', base .. '\0t' .. tag, name) then return false end
  end
  return true
end

local function put(data, value, ttl, tags)
  local old = tags_of(data)
  if ttl == '' then redis.call('SET', data, value)
  else redis.call('SET', data, value, 'PX', ttl) end
  local name = name_of(data)
  if old then unindex(name, old) end
  if tags ~= '' then index(name, cmsgpack.unpack(tags), ttl ~= '' and now + tonumber(ttl)) end
end

local function remove(data)
  local old = tags_of(data)
  if old then unindex(name_of(data), old) end
  return redis.call('UNLINK', data)
end
"""


@dataclass(frozen=True, slots=True)
class Script:
    """A script and the hash that the server knows it by."""

    text: str
    digest: str


def _script(body: str) -> Script:
    text = _PRELUDE + body
    return Script(text, hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())


STORE: Final = _script(r"""
-- KEYS: data, lease, data, lease, …  ARGV: base, condition ('', 'NX', 'XX'), ttl, tags, value, …
local stored = 0
for place = 1, #KEYS, 2 do
  local data = KEYS[place]
  if ARGV[2] == '' or is_present(data) == (ARGV[2] == 'XX') then
    put(data, ARGV[4 + (place + 1) / 2], ARGV[3], ARGV[4])
    redis.call('DEL', KEYS[place + 1])
    stored = stored + 1
  end
end
return stored
""")

DELETE: Final = _script(r"""
-- KEYS: data, lease, data, lease, …  ARGV: base
local removed = 0
for place = 1, #KEYS, 2 do
  redis.call('DEL', KEYS[place + 1])
  local was = is_present(KEYS[place])
  remove(KEYS[place])
  if was then removed = removed + 1 end
end
return removed
""")

DROP: Final = _script(r"""
-- KEYS: data  ARGV: base
return remove(KEYS[1])
""")

POP: Final = _script(r"""
-- KEYS: data, lease  ARGV: base
redis.call('DEL', KEYS[2])
local value = is_present(KEYS[1]) and redis.call('GET', KEYS[1])
remove(KEYS[1])
return value
""")

READ: Final = _script(r"""
-- KEYS: data, …  ARGV: base
local values = {}
for place, data in ipairs(KEYS) do
  values[place] = is_present(data) and redis.call('GET', data)
end
return values
""")

ENTRY: Final = _script(r"""
-- KEYS: data  ARGV: base, '1' for the value too
if not is_present(KEYS[1]) then return false end
return {ARGV[2] == '1' and redis.call('GET', KEYS[1]) or '', redis.call('PTTL', KEYS[1])}
""")

TOUCH: Final = _script(r"""
-- KEYS: data  ARGV: base, ttl
local data, ttl = KEYS[1], ARGV[2]
if not is_present(data) then return 0 end
if ttl == '' then redis.call('PERSIST', data) else redis.call('PEXPIRE', data, ttl) end
local tags = tags_of(data)
if tags then index(name_of(data), tags, ttl ~= '' and now + tonumber(ttl)) end
return 1
""")

INCREMENT: Final = _script(
    r"""
-- KEYS: data, lease  ARGV: base, delta, initial ('' none), ttl
local data = KEYS[1]
local wrong = redis.error_reply('NOT_A_NUMBER no whole number, or beyond 64 bits')
-- Any other error is the server's refusal of a write, as when it is full or a replica.
local function failure(done)
  local is_wrong = done.err:find('overflow') or done.err:find('not an integer')
  return is_wrong and wrong or done
end
local value = is_present(data) and redis.call('GET', data)
if not value then
  if ARGV[3] == '' then return nil end
  put(data, ARGV[3], ARGV[4], '')
  local done = redis.pcall('INCRBY', data, ARGV[2])
  if type(done) == 'table' then redis.call('DEL', data) return failure(done) end
  redis.call('DEL', KEYS[2])
  return redis.call('GET', data)
end
-- The server itself counts, exactly in 64 bits; Lua's numbers are not exact. The script sets the tags aside.
local tags, start = tags_of(data)
local digits = string.sub(value, start + 1)
if not string.match(digits, '^-?%d+$') then return wrong end
if tags then redis.call('SET', data, digits, 'KEEPTTL') end
local done = redis.pcall('INCRBY', data, ARGV[2])
local sum = redis.call('GET', data)
if tags then redis.call('SET', data, string.sub(value, 1, start) .. sum, 'KEEPTTL') end
if type(done) == 'table' then return failure(done) end
redis.call('DEL', KEYS[2])
return sum
""".replace("NOT_A_NUMBER", NOT_A_NUMBER)
)

BEGIN_LOAD: Final = _script(r"""
-- KEYS: data, lease  ARGV: base, token, lease ms, min ttl ('' any, 'inf' none is enough), seen token, tag, …
local data, lease, token, least, seen = KEYS[1], KEYS[2], ARGV[2], ARGV[4], ARGV[5]
if seen ~= '' then
  local outcome = redis.call('GET', base .. '\0o' .. name_of(data))
  if outcome and string.sub(outcome, 1, #seen) == seen then
    local rest = string.sub(outcome, #seen + 1)
    if rest ~= 'S' then return {'O', rest} end
    if is_present(data) then return {'V', redis.call('GET', data)} end
  end
end
if least ~= 'inf' and is_present(data) then
  local left = redis.call('PTTL', data)
  if least == '' or left == -1 or left >= tonumber(least) then
    return {'V', redis.call('GET', data)}
  end
end
if redis.call('HEXISTS', lease, 'p') == 1 then redis.call('DEL', lease) end
local holder = redis.call('HGET', lease, 't')
if holder and holder ~= token then
  redis.call('HSET', lease, 'w', 1)
  return {'B', holder .. (redis.call('HGET', lease, 'm') or '')}
end
redis.call('HSET', lease, 't', token)
for place = 6, #ARGV do redis.call('HSET', lease, 'k' .. ARGV[place], 1) end
redis.call('PEXPIRE', lease, ARGV[3])
local register = base .. '\0r'
redis.call('ZREMRANGEBYSCORE', register, '-inf', now - 1000)
redis.call('ZADD', register, now + ARGV[3], name_of(data))
redis.call('PEXPIRE', register, ARGV[3] * 2)
return {'Y', ''}
""")

RESERVE: Final = _script(r"""
-- KEYS: data, lease  ARGV: base, token, lease ms, tag, …
local lease, name, register = KEYS[2], name_of(KEYS[1]), base .. '\0r'
local holder = redis.call('ZSCORE', register, name) and redis.call('HGET', lease, 't')
for place = 4, #ARGV do
  if redis.call('HEXISTS', lease, 'x' .. ARGV[place]) == 1 then holder = false end
end
if holder then return holder end
redis.call('DEL', lease)
redis.call('HSET', lease, 't', ARGV[2], 'p', 1)
redis.call('PEXPIRE', lease, ARGV[3])
redis.call('ZREMRANGEBYSCORE', register, '-inf', now - 1000)
redis.call('ZADD', register, now + ARGV[3], name)
redis.call('PEXPIRE', register, ARGV[3] * 2)
return ARGV[2]
""")

RENEW_LOAD: Final = _script(r"""
-- KEYS: data, lease  ARGV: base, token, lease ms, marks (see cache.waits)
local register = base .. '\0r'
if redis.call('HGET', KEYS[2], 't') ~= ARGV[2] then return 0 end
if not redis.call('ZSCORE', register, name_of(KEYS[1])) then return 0 end
redis.call('HSET', KEYS[2], 'm', ARGV[4])
redis.call('PEXPIRE', KEYS[2], ARGV[3])
redis.call('ZADD', register, now + ARGV[3], name_of(KEYS[1]))
redis.call('PEXPIRE', register, ARGV[3] * 2)
return 1
""")

END_LOAD: Final = _script(
    r"""
-- KEYS: data, lease  ARGV: base, token, outcome, ttl, tags, value
-- Outcome: 'S' store, 'P' pass on, 'E' error, 'N' nothing
local data, lease, outcome = KEYS[1], KEYS[2], ARGV[3]
local name, register = name_of(data), base .. '\0r'
if redis.call('HGET', lease, 't') ~= ARGV[2] then return 0 end
local is_kept = outcome == 'S' and redis.call('ZSCORE', register, name)
if is_kept and ARGV[5] ~= '' then
  for _, tag in ipairs(cmsgpack.unpack(ARGV[5])) do
    if redis.call('HEXISTS', lease, 'x' .. tag) == 1 then is_kept = false end
  end
end
if is_kept then put(data, ARGV[6], ARGV[4], ARGV[5]) end
local brought = outcome == 'S' and (is_kept and 'S' or 'N') or outcome
if brought ~= 'N' and redis.call('HEXISTS', lease, 'w') == 1 then
  local rest = brought == 'S' and 'S' or brought .. ARGV[6]
  redis.call('SET', base .. '\0o' .. name, ARGV[2] .. rest, 'PX', OUTCOME_MS)
end
redis.call('DEL', lease)
redis.call('ZREM', register, name)
return is_kept and 1 or 0
""".replace("OUTCOME_MS", str(OUTCOME_MS))
)

INVALIDATE: Final = _script(r"""
-- KEYS: register  ARGV: base, names at a time, tag, …
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now - 1000)
local limit = tonumber(ARGV[2])
local gone = {}
for place = 3, #ARGV do gone[ARGV[place]] = true end
for _, name in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
  local lease = base .. '\0l' .. name
  if redis.call('EXISTS', lease) == 0 then
    redis.call('ZREM', KEYS[1], name)
  else
    for tag in pairs(gone) do
      if redis.call('HEXISTS', lease, 'k' .. tag) == 1 then
        redis.call('DEL', lease)
        redis.call('ZREM', KEYS[1], name)
        break
      end
      redis.call('HSET', lease, 'x' .. tag, 1)
    end
  end
end
local removed, more = 0, 0
for tag in pairs(gone) do
  local key = base .. '\0t' .. tag
  local names = redis.call('ZRANGE', key, 0, limit - 1)
  for _, name in ipairs(names) do
    local data = base .. name
    local was = is_present(data)
    redis.call('ZREM', key, name)
    for _, own in ipairs(tags_of(data) or {}) do
      if own == tag then
        redis.call('DEL', base .. '\0l' .. name)
        remove(data)
        if was then removed = removed + 1 end
        break
      end
    end
  end
  if #names == limit then more = 1 end
end
return {removed, more}
""")

DISCARD_LOADS: Final = _script(r"""
-- KEYS: register  ARGV: base, start of text names, start of bytes names
for _, name in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
  if name:sub(1, #ARGV[2]) == ARGV[2] or name:sub(1, #ARGV[3]) == ARGV[3] then
    redis.call('DEL', base .. '\0l' .. name)
    redis.call('ZREM', KEYS[1], name)
  end
end
return 0
""")

TEXTS: Final[Mapping[str, str]] = {
    script.digest: script.text
    for script in (
        STORE,
        DELETE,
        DROP,
        POP,
        READ,
        ENTRY,
        TOUCH,
        INCREMENT,
        BEGIN_LOAD,
        RESERVE,
        RENEW_LOAD,
        END_LOAD,
        INVALIDATE,
        DISCARD_LOADS,
    )
}
"""Script texts by digest, for a server that has not cached them."""
