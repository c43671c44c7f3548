-- Bounds the steps of a pattern match before it starts, because nothing can interrupt Lua's matcher.
-- The matcher tries each start, and from there each length of each repetition.

-- A script can replace the library's functions.
local byte, find, gmatch, sub = string.byte, string.find, string.gmatch, string.sub
local max, huge = math.max, math.huge

-- Each repetition takes a frame of the C stack.
local REPETITIONS_MAX = 200
-- Bytes that a plain search compares in one step.
local COMPARED_BYTES = 32

-- Returns the index behind the character, the class or the set at an index.
local function behind(pattern, at)
  local first = sub(pattern, at, at)
  if first == "%" then return at + 2 end
  if first ~= "[" then return at + 1 end
  at = at + (sub(pattern, at + 1, at + 1) == "^" and 2 or 1)
  repeat
    at = at + (sub(pattern, at, at) == "%" and 2 or 1)
  until at > #pattern or sub(pattern, at, at) == "]"
  return at + 1
end

-- Scripts often search one subject in a loop.
local measured, runs

local function longest_run(subject, class)
  if subject ~= measured then measured, runs = subject, { ["."] = #subject } end
  if not runs[class] then
    local longest = 0
    for from, to in gmatch(subject, "()" .. class .. "+()") do longest = max(longest, to - from) end
    runs[class] = longest
  end
  return runs[class]
end

local function any_run(subject) return #subject end

local function steps(subject, pattern, is_anchored, run_of)
  local tries, each, repetitions = is_anchored and 1 or #subject + 1, #pattern, 0
  local at = is_anchored and 2 or 1
  while at <= #pattern do
    local two = sub(pattern, at, at + 1)
    if find(two, "^[()]") then
      at = at + 1
    elseif find(two, "^%%[b%d]") then -- Either may walk through the whole subject.
      at, each = at + (two == "%b" and 4 or 2), each + #subject
    elseif two == "%f" then
      at = behind(pattern, at + 2)
    else
      local stop = behind(pattern, at)
      local mark = sub(pattern, stop, stop)
      if find(mark, "[*+?-]") then
        repetitions = repetitions + 1
        if repetitions > REPETITIONS_MAX then return huge end
        if not find(pattern, "^%)*$", stop + 1) then -- At the pattern's end, the first try succeeds.
          tries = tries * (mark == "?" and 2 or run_of(subject, sub(pattern, at, stop - 1)) + 1)
        end
        stop = stop + 1
      end
      at = stop
    end
  end
  return tries * each
end

-- Returns an upper bound of the steps of `string[name]`. It looks closer only above `limit`.
return function(limit, name, subject, pattern, third, fourth)
  local pass = (#subject + 1) * #pattern
  if name == "find" and (fourth or not find(pattern, "[%^$*+?.([%%-]")) then
    return pass / COMPARED_BYTES
  end
  if pass > limit then return pass end
  local is_anchored = byte(pattern) == byte("^") and name ~= "gmatch" and name ~= "gfind"
  local found = steps(subject, pattern, is_anchored, any_run)
  if found > limit then found = steps(subject, pattern, is_anchored, longest_run) end
  if name == "gsub" and type(third) == "string" and find(third, "%", 1, true) then
    found = found + (#subject + 1) * #third -- Empty captures take time, but no memory.
  end
  return found
end
