#!lua flags=no-writes
-- Written by sturdis. Counts jobs of every queue that need somebody's attention, for the alerts.
-- It reads no job: counts, ids and the existence of keys and fields are enough.
local MOST_KEYS, MOST_QUEUES = 100000, 1000  -- other clients wait for up to 50 ms
local LATE, RECENT, FEWEST = 60, 600, 10
local EXAMINED = 20  -- parents or schedulers of a queue, and children of a parent
local values, looked_at, left_out = {}, 0, 0
local budget = 2000  -- children and schedulers of all queues

local function count(...)
  local reply = redis.pcall(...)
  return type(reply) == "number" and reply or 0  -- a key of another type is no queue's
end

local function add(kind, queue, value)
  values[#values + 1] = kind .. " " .. queue
  values[#values + 1] = tostring(value)
end

local function members(...)
  if budget <= 0 then return {} end
  local reply = redis.pcall(...)
  if reply.err then return {} end
  budget = budget - #reply
  return reply
end

local function lacks(...)
  return redis.pcall(...) == 0  -- an error is no evidence
end

local function has_ended(job)
  return lacks("HEXISTS", job, "timestamp") or count("HEXISTS", job, "finishedOn") == 1
end

-- A child that ends releases its parent in the same script, or never: model/bullmq/invariants.py.
local function stuck_parents(key)
  local stuck = 0
  for _, id in ipairs(members("ZRANGE", key .. "waiting-children", 0, EXAMINED - 1)) do
    local awaited = key .. id .. ":dependencies"
    local is_stuck = lacks("SCARD", awaited) and count("EXISTS", key .. id) == 1
    for _, child in ipairs(members("SRANDMEMBER", awaited, EXAMINED)) do
      is_stuck = is_stuck or has_ended(child)
    end
    if is_stuck then stuck = stuck + 1 end
  end
  return stuck
end

-- Only a scheduler's next job makes it fire again: model/bullmq/schedulers.py. One with a limit or an
-- end date may have ended as meant, and releases that store `ic` also store the limit.
local function dead_schedulers(key, now)
  local late = members("ZRANGE", key .. "repeat", string.format("%.0f", (now - LATE) * 1000),
                       "-inf", "BYSCORE", "REV", "LIMIT", 0, EXAMINED, "WITHSCORES")
  local dead = 0
  for at = 1, #late, 2 do
    local scheduler = key .. "repeat:" .. late[at]
    local job = scheduler .. ":" .. late[at + 1]
    if count("HEXISTS", scheduler, "ic") == 1 and lacks("HEXISTS", scheduler, "limit")
      and lacks("HEXISTS", scheduler, "endDate") and has_ended(job) then
      dead = dead + 1
    end
  end
  return dead
end

local function look(queue, now)
  local key = queue .. ":"
  if count("EXISTS", key .. "wait", key .. "prioritized", key .. "paused", key .. "delayed",
           key .. "failed", key .. "waiting-children", key .. "repeat") == 0 then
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
  local stuck, dead = stuck_parents(key), dead_schedulers(key, now)
  if stuck > 0 then add("stuck", queue, stuck) end
  if dead > 0 then add("dead", queue, dead) end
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
