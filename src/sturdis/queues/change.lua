-- Changes jobs that are still in the state where they were found, and leaves what BullMQ's own calls
-- leave: Queue.clean, Job.remove, Job.retry and Job.promote; docs/decisions/queues.md#changes.
-- ARGV, behind what queue.lua takes: the call, the key of the state, the name of the file that jobs were
-- saved in if they would run again once they are back, then ids. Returns the ids of the jobs that were
-- changed, those in the state that are of no job, and the error that ended it early, if any.
local action, part, file = ARGV[3], ARGV[4], ARGV[5]
local state = base .. part
local is_list = part == "wait" or part == "paused"

-- A list is searched from its end, where the next job is, since the next ones are changed first.
local function is_in_state(id)
  if is_list then return call("LPOS", state, id, "RANK", -1) end
  return call("ZSCORE", state, id)
end

local function leave_state(id)
  if is_list then write("LREM", state, -1, id) else write("ZREM", state, id) end
end

-- Whoever adds `meta` to a state must not have the queue's settings deleted.
local function is_of_another(id, job)
  local kind = call("TYPE", job).ok
  return id == "meta" or kind ~= "none" and (kind ~= "hash" or call("HEXISTS", job, "timestamp") == 0)
end

-- Returns the key of the job that waits for this one in a flow, often in another queue.
local function parent_of(job)
  local parent = call("HGET", job, "parentKey")
  if parent and not may("EXISTS", parent) then
    error("NOPERM this user lacks ~" .. parent:match("^.*:") .. "*", 0)
  end
  return parent
end

-- The parent of a flow would go on without a child that it waits for.
local function is_awaited(job)
  local parent = parent_of(job)
  return parent and call("SISMEMBER", parent .. ":dependencies", job) == 1
end

-- A scheduler ends if its next job is removed, and skips a time if that runs early.
local function is_scheduled(id, job)
  local scheduler = call("HGET", job, "rjk")
  if scheduler and id:sub(1, #scheduler + 8) == "repeat:" .. scheduler .. ":" then
    local at = call("ZSCORE", base .. "repeat", scheduler)
    return at and id == "repeat:" .. scheduler .. ":" .. at
  end
  -- of Bull, and of BullMQ before 5
  return id:find("^repeat:.+:%d+$") and call("HEXISTS", job, "finishedOn") == 0
end

-- Other keys of a job. `bull:a:b:failed` may also be a key of the queue `b` with the prefix `bull:a`, or
-- of a job there, which BullMQ would delete; these are of other types, or have options.
local parts = {
  [":logs"] = "list", [":dependencies"] = "set", [":processed"] = "hash", [":failed"] = "hash",
  [":unsuccessful"] = "zset",
}

local function remove(id, job)
  if is_awaited(job) or is_scheduled(id, job) then return false end
  leave_state(id)
  local deduplicated = call("HGET", job, "deid")
  if deduplicated and call("GET", base .. "de:" .. deduplicated) == id then
    write("DEL", base .. "de:" .. deduplicated, base .. "dn:" .. deduplicated)
  end
  if file ~= "" then remember(id .. "@" .. call("HGET", job, "timestamp"), "removed") end
  write("DEL", job)
  for name, kind in pairs(parts) do
    local key = job .. name
    if call("TYPE", key).ok == kind and not (kind == "hash" and call("HEXISTS", key, "opts") == 1) then
      write("DEL", key)
    end
  end
  if call("TYPE", base .. "priority").ok == "zset" then  -- of BullMQ 3 and Bull
    write("ZREM", base .. "priority", id)
  end
  if action == "remove" then tell("removed", "jobId", id, "prev", part) end
  return true
end

-- BullMQ 3 keeps jobs with a priority in `wait`, in their order.
local function insert_by_priority(list, id, priority)
  local behind = call("LLEN", list) - call("ZCOUNT", base .. "priority", 0, priority)
  local before = call("LINDEX", list, behind)
  write("ZADD", base .. "priority", priority, id)
  if before then write("LINSERT", list, "BEFORE", before, id) else write("RPUSH", list, id) end
end

-- Puts a job among the waiting ones.
local function enqueue(id, job, push)
  local list, is_open = waiting_list()
  local length, priority = call("LLEN", list), tonumber(call("HGET", job, "priority")) or 0
  if action == "promote" and not is_bull and (call("LINDEX", list, 0) or ""):sub(1, 2) == "0:" then
    write("LPOP", list)  -- which woke workers for a delayed job
    length = length - 1
  end
  if priority == 0 or action == "retry" and release > 0 and release < 6 then
    write(push, list, id)  -- until BullMQ 6 a retried job loses its priority
    length = length + 1
  elseif release == 3 or is_bull then
    insert_by_priority(list, id, priority)
  else
    local count = (tonumber(call("GET", base .. "pc")) or 0) + 1
    write("INCR", base .. "pc")
    write("ZADD", base .. "prioritized", priority * 0x100000000 + count % 0x100000000, id)
  end
  if is_open then wake(length == 0) end
end

-- A parent that still waits for other children waits for this one again.
local function return_to_parent(job)
  local parent = parent_of(job)
  if not parent or call("EXISTS", parent) == 0 then return end
  local ended = parent .. (part == "failed" and ":failed" or ":processed")
  local ignored = parent .. ":unsuccessful"
  local is_ignored = part == "failed" and call("ZSCORE", ignored, job)
  if call("HEXISTS", ended, job) == 0 and not is_ignored then return end
  write("HDEL", ended, job)
  if is_ignored then write("ZREM", ignored, job) end
  write("SADD", parent .. ":dependencies", job)
end

local function is_lifo(job)
  local is_json, options = pcall(cjson.decode, call("HGET", job, "opts"))
  return is_json and type(options) == "table" and options.lifo == true
end

local function retry(id, job)
  if call("EXISTS", job) == 0 then return false end
  leave_state(id)
  write("HDEL", job, "finishedOn", "processedOn", part == "failed" and "failedReason" or "returnvalue")
  if is_bull then
    local seconds, microseconds = unpack(call("TIME"))
    write("HSET", job, "retriedOn", string.format("%d%03d", seconds, microseconds / 1000))
  end
  enqueue(id, job, is_lifo(job) and "RPUSH" or "LPUSH")
  if release == 0 or release > 4 then return_to_parent(job) end
  tell("waiting", "jobId", id, "prev", part)
  return true
end

local function promote(id, job)
  if call("EXISTS", job) == 0 or is_scheduled(id, job) then return false end
  leave_state(id)
  enqueue(id, job, "LPUSH")
  tell("waiting", "jobId", id, "prev", "delayed")
  write("HSET", job, "delay", 0)
  return true
end

-- Where nothing shows which release paused the queue, a job could be put where resuming loses it.
if (action == "retry" or action == "promote") and settings[1] and release == 0
  and call("EXISTS", base .. "paused", base .. "wait") == 0 then
  return redis.error_reply("PAUSED and it is not known by which release of BullMQ")
end

-- Also before the first job is removed. Refused while memory is full, but not behind a removal.
local function remember_file()
  if file == "" then return end
  redis.pcall("HSET", history, file, "", "format", 1)
  redis.pcall("EXPIRE", history, REMEMBERED_SECONDS)
end

if action == "clean" then  -- its event comes last, when jobs are gone
  tell("cleaned", "count", 0)
  local failure = missing_rights(writes)
  writes = {}
  if failure then return {{}, {}, failure} end
end
remember_file()
local change = ({clean = remove, remove = remove, retry = retry, promote = promote})[action]
local changed, others = {}, {}
for index = 6, #ARGV do
  local id = ARGV[index]
  local job = base .. id
  local is_there = is_in_state(id)  -- else a worker or another person was faster
  if is_there and is_of_another(id, job) then
    others[#others + 1] = id
  elseif is_there then
    local is_read, is_wanted = pcall(change, id, job)
    local failure = not is_read and is_wanted or is_wanted and commit()
    if failure then return {changed, others, failure} end
    if is_wanted then changed[#changed + 1] = id end
  end
end
remember_file()
if action == "clean" and #changed > 0 then tell("cleaned", "count", #changed) end
return {changed, others, commit()}
