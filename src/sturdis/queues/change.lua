-- Changes jobs that are still in the state where they were found, and leaves what BullMQ's own calls
-- leave: Queue.clean, Job.remove, Job.retry and Job.promote; docs/decisions/queues.md#changes.
-- ARGV, after what queue.lua takes: the call; the key of the state; the name of the file that jobs were
-- saved in if they would run again once they are back; of a list, the first and the last offset from its
-- tail between which the jobs are; then ids. `clean` may name no ids, but a first and a last rank, and in
-- place of the file the highest score.
-- Returns the ids of the jobs that were changed, those in the state that are of no job, those that were
-- not found, how many jobs must stay, and the error that ended it early, if any.
local action, part, file = ARGV[3], ARGV[4], ARGV[5]
local first, last, FIRST_ID = tonumber(ARGV[6]), tonumber(ARGV[7]), 8
local state = base .. part
local is_list = part == "wait" or part == "paused"
local ids = {unpack(ARGV, FIRST_ID)}
local is_range = false  -- whether the ids are those from the rank `first` on, which is cheaper to delete

if action == "clean" and #ids == 0 then
  ids = call("ZRANGEBYSCORE", state, "-inf", file, "LIMIT", first, last - first + 1)
  is_range, file = true, ""
end

-- Returns for each id its offset from the tail of a list, or its score; false: it is not there.
local function locate()
  if is_range or #ids == 0 then return ids end
  if not is_list then return call("ZMSCORE", state, unpack(ids)) end
  local window, offsets, places = call("LRANGE", state, -last - 1, -first - 1), {}, {}
  local length = #window
  for index = 1, length do offsets[window[index]] = first + length - index end
  for index, id in ipairs(ids) do places[index] = offsets[id] or false end
  return places
end

-- Returns the fields of a job that decide how it is changed, or nothing if the key is not a job's:
-- whoever adds `meta` to a state must not have the queue's settings deleted.
local function read(id, job)
  local fields = redis.pcall("HMGET", job, "timestamp", "parentKey", "deid")
  if fields.err and not fields.err:find("WRONGTYPE", 1, true) then error(fields.err, 0) end
  if fields.err or id == "meta" or not fields[1] and call("EXISTS", job) == 1 then return end
  if fields[2] and not may("EXISTS", fields[2]) then
    error("NOPERM this user lacks ~" .. fields[2]:match("^.*:") .. "*", 0)
  end
  return fields
end
local TIMESTAMP, PARENT, DEDUPLICATION = 1, 2, 3

-- The parent of a flow would go on without a child that it waits for.
local function is_awaited(job, parent)
  return parent and call("SISMEMBER", parent .. ":dependencies", job) == 1
end

local byte, R = string.byte, string.byte("r")

-- A scheduler ends if its next job is removed, and skips a time if that runs early.
local function is_scheduled(id, job)
  if byte(id) ~= R or id:sub(1, 7) ~= "repeat:" then return false end  -- `sub` makes a new string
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

local function delete_parts(jobs)
  local keys, count = {}, 0
  for name in pairs(parts) do
    for index = 1, #jobs do keys[count + index] = jobs[index] .. name end
    count = count + #jobs
  end
  if call("EXISTS", unpack(keys)) == 0 then return end  -- as for most jobs
  local own = {}
  for _, key in ipairs(keys) do
    local kind = call("TYPE", key).ok
    if kind ~= "none" and kind == parts[key:match(":%a+$")]
      and not (kind == "hash" and call("HEXISTS", key, "opts") == 1) then
      own[#own + 1] = key
    end
  end
  if #own > 0 then write("DEL", unpack(own)) end
end

-- Redis cannot delete by index, and LREM searches from an end. So all entries get one value that is no
-- id, and a single LREM from the nearer end takes them out.
local function leave_list(leaving, offsets)
  local TOMBSTONE, nearest, farthest = "\0", math.huge, 0
  for _, offset in ipairs(offsets) do
    nearest, farthest = math.min(nearest, offset), math.max(farthest, offset)
  end
  local direction = farthest < call("LLEN", state) - nearest and -1 or 1
  if #leaving == 1 then return write("LREM", state, direction, leaving[1]) end
  for _, offset in ipairs(offsets) do write("LSET", state, -offset - 1, TOMBSTONE) end
  write("LREM", state, direction * #leaving, TOMBSTONE)
end

-- Removal collects its jobs, since one command for all costs far less than one for each.
local removed = {jobs = {}, places = {}, marks = {}}

local function remove(id, job, fields, place)
  if is_awaited(job, fields[PARENT]) or is_scheduled(id, job) then return false end
  local deduplicated = fields[DEDUPLICATION]
  if deduplicated and call("GET", base .. "de:" .. deduplicated) == id then
    write("DEL", base .. "de:" .. deduplicated, base .. "dn:" .. deduplicated)
  end
  local count = #removed.jobs + 1
  removed.jobs[count], removed.places[count] = job, place
  if file ~= "" and fields[TIMESTAMP] then
    table.insert(removed.marks, id .. "@" .. fields[TIMESTAMP])
    table.insert(removed.marks, "removed")
  end
  return true
end

local function finish_removal(leaving)
  write("DEL", unpack(removed.jobs))  -- a write that passes when memory is full, and lets all others pass
  delete_parts(removed.jobs)
  if is_list then
    leave_list(leaving, removed.places)
  elseif is_range and #leaving == #ids and may("ZREMRANGEBYRANK", state, 0, 0) then
    write("ZREMRANGEBYRANK", state, first, first + #ids - 1)
  else
    write("ZREM", state, unpack(leaving))
  end
  if call("TYPE", base .. "priority").ok == "zset" then  -- of BullMQ 3 and Bull
    write("ZREM", base .. "priority", unpack(leaving))
  end
  if #removed.marks > 0 then
    write("HSET", history, "format", 1, unpack(removed.marks))
    write("EXPIRE", history, REMEMBERED_SECONDS)
  end
  if action == "clean" then return tell("cleaned", "count", #leaving) end
  for _, id in ipairs(leaving) do tell("removed", "jobId", id, "prev", part) end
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
local function return_to_parent(job, parent)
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

local function retry(id, job, fields)
  if not fields[TIMESTAMP] then return false end
  write("ZREM", state, id)
  write("HDEL", job, "finishedOn", "processedOn", part == "failed" and "failedReason" or "returnvalue")
  if is_bull then
    local seconds, microseconds = unpack(call("TIME"))
    write("HSET", job, "retriedOn", string.format("%d%03d", seconds, microseconds / 1000))
  end
  enqueue(id, job, is_lifo(job) and "RPUSH" or "LPUSH")
  if release == 0 or release > 4 then return_to_parent(job, fields[PARENT]) end
  tell("waiting", "jobId", id, "prev", part)
  return true
end

local function promote(id, job, fields)
  if not fields[TIMESTAMP] or is_scheduled(id, job) then return false end
  write("ZREM", state, id)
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

local change = ({clean = remove, remove = remove, retry = retry, promote = promote})[action]
local changed, others, absent, stayed = {}, {}, {}, 0

-- Returns the error that ends it early. A retried or promoted job is written before the next is read,
-- since it changes where that belongs.
local function change_all()
  local places = locate()
  for index, id in ipairs(ids) do
    local job = base .. id
    local fields = places[index] and read(id, job)
    if not places[index] then
      absent[#absent + 1] = id  -- a worker or another person was faster
    elseif not fields then
      others[#others + 1] = id
    elseif change(id, job, fields, places[index]) then
      local failure = change ~= remove and commit()
      if failure then return failure end
      changed[#changed + 1] = id
    else
      stayed = stayed + 1
    end
  end
end

remember_file()
local _, failure = pcall(change_all)
if type(failure) == "table" then failure = failure.err end
if change == remove and #changed > 0 then
  finish_removal(changed)
  local refusal = commit()
  if refusal then return {{}, others, absent, stayed, refusal} end
end
remember_file()
return {changed, others, absent, stayed, failure}
