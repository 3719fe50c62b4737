-- Changes jobs that are still in the expected state, with the same result as BullMQ's Queue.clean,
-- Job.remove, Job.retry and Job.promote. See docs/decisions/queues.md#changes.
-- ARGV, after the arguments of queue.lua: the action; an option; the state key; the export file's name,
-- if the jobs would run again when restored; for a list, the range of offsets from its tail; the job IDs.
-- Instead of IDs, `clean` accepts a range of ranks, with the maximum score in place of the file.
-- Options: `begin` records the file, `preview` writes nothing, and `reset` clears the attempts on retry.
-- Returns the IDs that were changed, that are not jobs, that were not found, and that were skipped
-- (each followed by the reason), and the error that stopped the script, if any.
local action, option, part, file = ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local first, last, FIRST_ID = tonumber(ARGV[7]), tonumber(ARGV[8]), 9
local state = base .. part
local is_list = part == "wait" or part == "paused"
local is_removal = action == "clean" or action == "remove"
local ids = {unpack(ARGV, FIRST_ID)}
local is_range = false  -- whether the ids are those from the rank `first` on, which is cheaper to delete
local latest_score  -- of such a range; it stands in for a missing `finishedOn`, and makes no job older

if action == "clean" and #ids == 0 then
  ids = call("ZRANGEBYSCORE", state, "-inf", file, "LIMIT", first, last - first + 1)
  is_range, latest_score, file = true, file:sub(2), ""
end

-- Runs a command, and returns its error, if any.
local function try_call(...)
  local reply = redis.pcall(...)
  return type(reply) == "table" and reply.err or nil
end

local function is_full(failure)
  return failure:find("OOM", 1, true) or failure:find("Out of memory", 1, true)  -- Redis, Dragonfly
end

-- Scripts are not rolled back, and a full Dragonfly rejects any write that needs memory. So a change
-- adds first and deletes last, and each write has an `undo` until the commit point (`decides`).
-- `run` replaces the command with a function. The command is then only used to check permissions.
local function annotate_write(properties)
  for name, value in pairs(properties) do writes[#writes][name] = value end
end

local function undo_by(...)
  local command = {...}
  annotate_write({undo = function() try_call(unpack(command)) end})
end

-- Applies the buffered writes. Returns whether the change took effect, and the first error, if any.
local function apply()
  local commands, is_decided = writes, false
  writes = {}
  local distinct = {}  -- a step has an event for each job, and all need the same permission
  for index, command in ipairs(commands) do
    if command[1] ~= "XADD" or commands[index - 1][1] ~= "XADD" then table.insert(distinct, command) end
  end
  local failure = check_permissions(distinct)
  if failure then return false, failure end
  for index, command in ipairs(commands) do
    local refused = (command.run or try_call)(unpack(command))
    if refused and not is_decided then
      for earlier = index - 1, 1, -1 do
        if commands[earlier].undo then commands[earlier].undo() end
      end
      return false, refused
    end
    if refused and not is_full(refused) then failure = failure or refused end  -- an event can be missed
    is_decided = is_decided or command.decides
  end
  return true, failure
end

-- ZMSCORE would do this in one call, but Redis 6.0 does not have it.
local function read_scores()
  local scores = {}
  for index, id in ipairs(ids) do scores[index] = call("ZSCORE", state, id) end
  return scores
end

-- Returns each ID's offset from the tail of a list, its score, or false if it is missing.
local function locate()
  if is_range or #ids == 0 or option == "preview" then return ids end
  if not is_list then return read_scores() end
  local window, indexes, positions = call("LRANGE", state, -last - 1, -first - 1), {}, {}
  for index, id in ipairs(ids) do indexes[id], positions[index] = index, false end
  local length = #window
  for at = 1, length do
    local index = indexes[window[at]]
    if index then positions[index] = first + length - at end
  end
  return positions
end

-- Returns the fields that determine how to change a job, or nil if the key is not a job.
-- A stray `meta` entry in a state must not cause the queue's settings to be deleted.
local function read(id, job)
  local fields = redis.pcall("HMGET", job, "timestamp", "parentKey", "deid")
  if fields.err and not fields.err:find("WRONGTYPE", 1, true) then error(fields.err, 0) end
  if fields.err or id == "meta" or not fields[1] and call("EXISTS", job) == 1 then return end
  if fields[2] and not is_allowed("EXISTS", fields[2]) then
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

-- Returns the reason to skip a job, or nil.
local function get_skip_reason(id, job, fields)
  if not (is_removal or fields[TIMESTAMP]) then return "data" end
  if is_removal and is_awaited(job, fields[PARENT]) then return "parent" end
  if action ~= "retry" and is_scheduled(id, job) then return "scheduler" end
end

-- Appends the jobs' log and flow keys to `own`. `bull:a:b:failed` may instead belong to the queue `b`
-- with the prefix `bull:a`. BullMQ would delete such a key; its type or `opts` field identifies it.
local function add_parts(jobs, own)
  local keys, count = {}, 0
  for name in pairs(JOB_KEY_TYPES) do
    for index = 1, #jobs do keys[count + index] = jobs[index] .. name end
    count = count + #jobs
  end
  if call("EXISTS", unpack(keys)) == 0 then return end  -- as for most jobs
  for _, key in ipairs(keys) do
    local kind = call("TYPE", key).ok
    if kind ~= "none" and kind == JOB_KEY_TYPES[key:match(":%a+$")]
      and not (kind == "hash" and call("HEXISTS", key, "opts") == 1) then
      own[#own + 1] = key
    end
  end
end

-- Redis cannot delete by index, and LREM scans from one end. So the entries are replaced with a
-- tombstone, and removed by one LREM from the nearer end. If LSET fails, each needs its own LREM.
local function leave_list(leaving, offsets)
  local TOMBSTONE, marked, nearest, farthest = "\0", 0, offsets[1], 0
  for _, offset in ipairs(offsets) do
    nearest, farthest = math.min(nearest, offset), math.max(farthest, offset)
  end
  local direction = farthest < call("LLEN", state) - nearest and -1 or 1

  local function mark()
    while marked < #leaving and not try_call("LSET", state, -offsets[marked + 1] - 1, TOMBSTONE) do
      marked = marked + 1
    end
  end
  local function unmark()
    for index = 1, marked do try_call("LSET", state, -offsets[index] - 1, leaving[index]) end
  end
  local function reenter(count)
    for index = 1, count or #leaving do
      local id, offset = leaving[index], offsets[index]
      local ahead = offset > 0 and call("LINDEX", state, -offset)
      if ahead then try_call("LINSERT", state, "BEFORE", ahead, id) else try_call("RPUSH", state, id) end
    end
  end
  local function take_out()
    local failure = marked > 0 and try_call("LREM", state, direction * marked, TOMBSTONE)
    if failure then return failure end
    for index = marked + 1, #leaving do
      failure = try_call("LREM", state, direction, leaving[index])
      if failure then
        reenter(index - 1)
        return failure
      end
    end
  end

  if #leaving > 1 then
    write("LSET", state, 0, TOMBSTONE)
    annotate_write({run = mark, undo = unmark})
  end
  write("LREM", state, direction, TOMBSTONE)
  annotate_write({run = take_out, undo = reenter})
end

local function leave_sorted_set(leaving, scores)
  if is_range and #leaving == #ids and is_allowed("ZREMRANGEBYRANK", state, 0, 0) then
    write("ZREMRANGEBYRANK", state, first, first + #ids - 1)
  else
    write("ZREM", state, unpack(leaving))
  end
  annotate_write({undo = function()
    for index, id in ipairs(leaving) do
      local score = is_range and (call("HGET", base .. id, "finishedOn") or latest_score) or scores[index]
      try_call("ZADD", state, score, id)
    end
  end})
end

-- If a file is recorded in the history, only its marked jobs count as removed. So if there is no
-- memory for the marks, the file's entry is deleted, and a restore relies on the file's own content.
local function mark_removed(marks)
  local values = {}
  for index, mark in ipairs(marks) do values[2 * index - 1], values[2 * index] = mark, "removed" end
  write("HSET", history, "format", 1, unpack(values))
  undo_by("HDEL", history, unpack(marks))
  annotate_write({run = function(...)
    local failure = try_call(...)
    if failure and is_full(failure) then return try_call("HDEL", history, file) end
    return failure
  end})
  write("EXPIRE", history, HISTORY_TTL_SECONDS)
end

-- Removal collects its jobs, since one command for all costs far less than one for each.
local removed = {jobs = {}, positions = {}, marks = {}, keys = {}}

local function collect(id, job, fields, place)
  local deduplicated = fields[DEDUPLICATION]
  if deduplicated and call("GET", base .. "de:" .. deduplicated) == id then
    table.insert(removed.keys, base .. "de:" .. deduplicated)
    table.insert(removed.keys, base .. "dn:" .. deduplicated)
  end
  local count = #removed.jobs + 1
  removed.jobs[count], removed.positions[count] = job, place
  if file ~= "" and fields[TIMESTAMP] then table.insert(removed.marks, id .. "@" .. fields[TIMESTAMP]) end
end

local function remove(leaving)
  add_parts(removed.jobs, removed.keys)
  if #removed.marks > 0 then mark_removed(removed.marks) end
  if is_list then leave_list(leaving, removed.positions) else leave_sorted_set(leaving, removed.positions) end
  write("DEL", removed.jobs[1])  -- checking permissions for each key would cost as much as deleting it
  annotate_write({decides = true, run = function() return try_call("DEL", unpack(removed.jobs)) end})
  if #removed.keys > 0 then write("DEL", unpack(removed.keys)) end
  if call("TYPE", base .. "priority").ok == "zset" then  -- of BullMQ 3 and Bull
    write("ZREM", base .. "priority", unpack(leaving))
  end
  if action == "clean" then
    emit_event("cleaned", "count", #leaving)
  else
    for _, id in ipairs(leaving) do emit_event("removed", "jobId", id, "prev", part) end
  end
  return apply()
end

-- BullMQ 3 keeps jobs with a priority in `wait`, in their order.
local function insert_by_priority(list, id, priority)
  local behind = call("LLEN", list) - call("ZCOUNT", base .. "priority", 0, priority)
  local before = call("LINDEX", list, behind)
  write("ZADD", base .. "priority", priority, id)
  undo_by("ZREM", base .. "priority", id)
  if before then write("LINSERT", list, "BEFORE", before, id) else write("RPUSH", list, id) end
  undo_by("LREM", list, 1, id)
end

-- Enqueues a job. Returns the wait list, and the marker in it that a promotion makes obsolete.
local function enqueue(id, job, push)
  local list, is_open = waiting_list()
  local length, priority = call("LLEN", list), tonumber(call("HGET", job, "priority")) or 0
  local head = action == "promote" and not is_bull and call("LINDEX", list, 0)
  local outdated = head and head:sub(1, 2) == "0:" and head  -- it woke workers for a delayed job
  if outdated then length = length - 1 end
  if priority == 0 or action == "retry" and version > 0 and version < 6 then
    write(push, list, id)  -- until BullMQ 6 a retried job loses its priority
    undo_by("LREM", list, push == "LPUSH" and 1 or -1, id)
    length = length + 1
  elseif version == 3 or is_bull then
    insert_by_priority(list, id, priority)
  else
    local count = (tonumber(call("GET", base .. "pc")) or 0) + 1
    write("INCR", base .. "pc")
    write("ZADD", base .. "prioritized", priority * 0x100000000 + count % 0x100000000, id)
    undo_by("ZREM", base .. "prioritized", id)
  end
  if is_open then wake(length == 0) end
  return list, outdated
end

-- Returns the writes that clear a child's result from its parent, so that the parent waits for it again.
local function outcomes(job, parent)
  local found = {}
  if not parent or version > 0 and version < 5 or call("EXISTS", parent) == 0 then return found end
  local ended = parent .. (part == "failed" and ":failed" or ":processed")
  if call("HEXISTS", ended, job) == 1 then table.insert(found, {"HDEL", ended, job}) end
  if part == "failed" and call("ZSCORE", parent .. ":unsuccessful", job) then
    table.insert(found, {"ZREM", parent .. ":unsuccessful", job})
  end
  return found
end

local function is_lifo(job)
  local is_json, options = pcall(cjson.decode, call("HGET", job, "opts"))
  return is_json and type(options) == "table" and options.lifo == true
end

local function retry(id, job, fields, score)
  local parent, forgetting = fields[PARENT], outcomes(job, fields[PARENT])
  enqueue(id, job, is_lifo(job) and "RPUSH" or "LPUSH")
  if #forgetting > 0 and not is_awaited(job, parent) then
    write("SADD", parent .. ":dependencies", job)
    undo_by("SREM", parent .. ":dependencies", job)
  end
  write("ZREM", state, id)
  undo_by("ZADD", state, score, id)
  local attempts = option == "reset" and {"atm", "ats", "attemptsMade", "attemptsStarted"} or {}
  local outcome = part == "failed" and "failedReason" or "returnvalue"
  write("HDEL", job, "finishedOn", "processedOn", outcome, unpack(attempts))
  annotate_write({decides = true})
  for _, command in ipairs(forgetting) do write(unpack(command)) end
  if is_bull then
    local seconds, microseconds = unpack(call("TIME"))
    write("HSET", job, "retriedOn", string.format("%d%03d", seconds, math.floor(microseconds / 1000)))
  end
  emit_event("waiting", "jobId", id, "prev", part)
  return apply()
end

local function promote(id, job)
  local list, outdated = enqueue(id, job, "LPUSH")
  write("ZREM", state, id)
  annotate_write({decides = true})
  write("HSET", job, "delay", 0)
  if outdated then write("LREM", list, 1, outdated) end
  emit_event("waiting", "jobId", id, "prev", "delayed")
  return apply()
end

if option ~= "preview" then
  -- If the BullMQ version that paused the queue is unknown, resuming it could lose the enqueued job.
  if not is_removal and settings[1] and version == 0
    and call("EXISTS", base .. "paused", base .. "wait") == 0 then
    return redis.error_reply("PAUSED the queue is paused, and its BullMQ version is unknown")
  end
  try_call("DEL", base .. "sturdis:nothing")  -- a full Redis allows this write, and then all that follow
end

if option == "begin" then  -- if it fails, the file alone says which jobs were removed
  try_call("HSET", history, file, "", "format", 1)
  try_call("EXPIRE", history, HISTORY_TTL_SECONDS)
end

local changed, leaving, others, absent, held = {}, {}, {}, {}, {}

-- Returns the error that stopped it, if any. Each retried or promoted job is written before the next
-- is read, because it affects the next job's position.
local function change_all()
  local positions = locate()
  for index, id in ipairs(ids) do
    local job = base .. id
    local fields = positions[index] and read(id, job)
    local why = fields and get_skip_reason(id, job, fields)
    if not positions[index] then
      absent[#absent + 1] = id  -- a worker or another person was faster
    elseif not fields then
      others[#others + 1] = id
    elseif why then
      held[#held + 1], held[#held + 2] = id, why
    elseif option == "preview" then
      changed[#changed + 1] = id
    elseif is_removal then
      collect(id, job, fields, positions[index])
      leaving[#leaving + 1] = id
    else
      local is_done, failure = (action == "retry" and retry or promote)(id, job, fields, positions[index])
      if is_done then changed[#changed + 1] = id end
      if failure then return failure end
    end
  end
  if #leaving == 0 then return end
  local is_done, failure = remove(leaving)
  if is_done then changed = leaving end
  return failure
end

local _, failure = pcall(change_all)
if type(failure) == "table" then failure = failure.err end
return {changed, others, absent, held, failure}
