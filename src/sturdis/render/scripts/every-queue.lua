#!lua flags=no-writes
-- Written by sturdis. Counts jobs of every queue that need somebody's attention, for the alerts.
-- It reads no job: counts and the existence of keys are enough.
local MOST_KEYS, MOST_QUEUES = 100000, 1000  -- other clients wait for up to 50 ms
local LATE, RECENT, FEWEST = 60, 600, 10
local values, looked_at, left_out = {}, 0, 0

local function count(...)
  local reply = redis.pcall(...)
  return type(reply) == "number" and reply or 0  -- a key of another type is no queue's
end

local function add(kind, queue, value)
  values[#values + 1] = kind .. " " .. queue
  values[#values + 1] = tostring(value)
end

local function look(queue, now)
  local key = queue .. ":"
  if count("EXISTS", key .. "wait", key .. "prioritized", key .. "paused", key .. "delayed",
           key .. "failed") == 0 then
    return
  end
  if looked_at == MOST_QUEUES then left_out = left_out + 1 return end
  looked_at = looked_at + 1
  local waiting = count("LLEN", key .. "wait") + count("ZCARD", key .. "prioritized")
  local delayed = count("ZCARD", key .. "delayed")
  if waiting == 1 and delayed > 0 and count("EXISTS", key .. "marker") == 0 then
    waiting = 0  -- an entry by which BullMQ 3 and 4 wake workers
  end
  local held = count("LLEN", key .. "paused")
  if waiting + held > 0 then
    add("waiting", queue, waiting + held)
    local paused = held > 0 or count("HEXISTS", key .. "meta", "paused") == 1
    if not paused and count("LLEN", key .. "active") == 0 and count("EXISTS", key .. "limiter") == 0 then
      add("untaken", queue, waiting)
    end
  end
  if delayed > 0 then
    local due = string.format("%.0f", (now - LATE) * 1000 * 4096)
    local overdue = count("ZCOUNT", key .. "delayed", "-inf", due)
    if overdue > 0 then add("overdue", queue, overdue) end
  end
  if count("ZCARD", key .. "failed") < FEWEST then return end
  local since = string.format("%.0f", (now - RECENT) * 1000)
  local failed = count("ZCOUNT", key .. "failed", since, "+inf")
  if failed >= FEWEST and failed > count("ZCOUNT", key .. "completed", since, "+inf") then
    add("failing", queue, failed)
  end
end

local keys = redis.call("DBSIZE")
if keys > MOST_KEYS then return {"unsearched", tostring(keys)} end
local now = tonumber(redis.call("TIME")[1])
local cursor, seen = "0", {}
repeat
  local step = redis.call("SCAN", cursor, "MATCH", "*:[im][de]*", "COUNT", 1000)
  cursor = step[1]
  for _, key in ipairs(step[2]) do
    local queue = key:match("^(.*:.+):id$") or key:match("^(.*:.+):meta$")
    if queue and not seen[queue] then
      seen[queue] = true
      look(queue, now)
    end
  end
until cursor == "0"
if left_out > 0 then add("left", "out", left_out) end
return values
