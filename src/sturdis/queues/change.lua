-- Changes jobs that are still in the expected state, with the same result as BullMQ's Queue.clean,
-- Job.remove, Job.retry and Job.promote. See docs/decisions/queues.md#changes.
-- ARGV, after the arguments of queue.lua: the action; an option; the state key; the export file's name,
-- if the jobs would run again when restored; for a list, the range of offsets from its tail; the fields
-- that fingerprints cover; `SCORE/FINGERPRINT;` for each job, as it was planned; the job IDs.
-- Instead of IDs, `clean` accepts a range of ranks, with the maximum score in place of the file.
-- Options: `begin` records the file, `preview` writes nothing, and `reset` clears the attempts on retry.
-- A trailing `?` says that the exact release is unknown.
-- Returns the IDs that were changed, that are not jobs, that were not found, and that were skipped
-- (each followed by the reason), and the error that stopped the script, if any.
local action, option, part, file = ARGV[3], ARGV[4]:match("%a*"), ARGV[5], ARGV[6]
local is_release_unknown = option ~= ARGV[4]
local first, last, FIRST_ID = tonumber(ARGV[7]), tonumber(ARGV[8]), 11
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

local TIMESTAMP, PARENT, DEDUPLICATION, FINISHED, FIRST_COMPARED = 1, 2, 3, 4, 5
local field_names = {"timestamp", "parentKey", "deid", "finishedOn"}
for name in ARGV[9]:gmatch("%S+") do table.insert(field_names, name) end
local next_planned = ARGV[10]:gmatch("([^/]*)/([^;]*);")

-- Returns whether a job is the one in the plan, and has neither run nor been moved since.
local function is_as_planned(fields, position, score, fingerprint)
  if not is_list and tonumber(score) and tonumber(score) ~= tonumber(position) then return false end
  if not fingerprint or fingerprint == "" then return true end
  for index = FIRST_COMPARED, #field_names do fields[index] = fields[index] or "" end
  return redis.sha1hex(table.concat(fields, "|", FIRST_COMPARED)):sub(1, #fingerprint) == fingerprint
end

-- Returns the fields that determine how to change a job, or nil if the key is not a job.
-- A stray `meta` entry in a state must not cause the queue's settings to be deleted.
local function read(id, job)
  local fields = redis.pcall("HMGET", job, unpack(field_names))
  if fields.err and not fields.err:find("WRONGTYPE", 1, true) then error(fields.err, 0) end
  if fields.err or id == "meta" or not fields[1] and call("EXISTS", job) == 1 then return end
  if fields[2] and not is_allowed("EXISTS", fields[2]) then
    error("NOPERM this user lacks ~" .. fields[2]:match("^.*:") .. "*", 0)
  end
  return fields
end

-- The parent of a flow would go on without a child that it waits for.
local function is_awaited(job, parent)
  return parent and call("SISMEMBER", parent .. ":dependencies", job) == 1
end

local function is_pending(id)
  return call("ZSCORE", base .. "delayed", id) or call("ZSCORE", base .. "prioritized", id)
    or call("EXISTS", base .. id .. ":lock") == 1 or call("LPOS", (waiting_list()), id)
end

-- Returns whether a finished job's hash now belongs to an unfinished job, as after an eviction or a
-- reset of the ID counter. As in `identity.has_inherited`, the times are only a reason to look closer.
local SEARCHED_ENTRIES, MAX_CLOCK_SKEW_MS = 10000, 1000
local listed, has_unread_entries = nil, false
local function is_reused(id, fields)
  if part ~= "completed" and part ~= "failed" then return false end
  local finished = tonumber(fields[FINISHED] or call("ZSCORE", state, id))
  if not finished or finished >= (tonumber(fields[TIMESTAMP]) or 0) then return false end
  if not listed then
    listed = {}
    for _, list in ipairs(LIST_STATES) do
      for _, entry in ipairs(call("LRANGE", base .. list, 0, SEARCHED_ENTRIES - 1)) do listed[entry] = true end
      has_unread_entries = has_unread_entries or call("LLEN", base .. list) > SEARCHED_ENTRIES
    end
  end
  if has_unread_entries and fields[TIMESTAMP] - finished > MAX_CLOCK_SKEW_MS then return true end
  return listed[id] or call("ZSCORE", base .. "delayed", id) or call("ZSCORE", base .. "prioritized", id)
    or call("ZSCORE", base .. "waiting-children", id)
end

-- A scheduler ends if its next job is removed, and skips a time if that runs early.
local function is_next_job(id, job)
  local due, scheduler = find_scheduled_run(id)
  if not due then return false end
  if not scheduler then  -- Bull schedules the next job when it starts this one
    return call("ZCOUNT", base .. "repeat", due, due) > 0 and call("HEXISTS", job, "processedOn") == 0
  end
  if tonumber(call("ZSCORE", base .. "repeat", scheduler)) ~= tonumber(due) then return false end
  -- An upsert can reuse the hash of a job that has finished.
  return part ~= "completed" and part ~= "failed" or is_pending(id)
end

-- Returns the writes that clear a child's result from its parent, so that the parent waits for it again.
local function find_outcomes(job, parent)
  local found = {}
  if not parent or call("EXISTS", parent) == 0 then return found end
  local ended = parent .. (part == "failed" and ":failed" or ":processed")
  if call("HEXISTS", ended, job) == 1 then
    local behavior = part == "failed" and "retry_relinks_ignored_child" or "retry_relinks_child"
    table.insert(found, {"HDEL", ended, job, behavior = behavior})
  end
  if part == "failed" and call("ZSCORE", parent .. ":unsuccessful", job) then
    table.insert(found, {"ZREM", parent .. ":unsuccessful", job, behavior = "retry_relinks_child"})
  end
  return found
end

-- Before 5.58.2, such a parent runs repeatedly if it gets a pending child. Other parents are unharmed.
local function is_about_to_run(parent)
  local finished, must_fail = unpack(call("HMGET", parent, "finishedOn", "defa"))
  return not (finished or must_fail) and call("EXISTS", parent .. ":dependencies") == 0
end

-- Returns the reason to skip a job, or nil.
local function get_skip_reason(id, job, fields)
  if not (is_removal or fields[TIMESTAMP]) then return "data" end
  if is_removal and is_awaited(job, fields[PARENT]) then return "parent" end
  if action ~= "retry" and is_next_job(id, job) then return "scheduler" end
  if is_reused(id, fields) then return "reused" end
  local may_relink = action == "retry" and is_release_unknown and #find_outcomes(job, fields[PARENT]) > 0
  if may_relink and is_about_to_run(fields[PARENT]) then return "version" end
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
  -- Bull's `clean` lets a debounce period run on.
  local deduplicated = (is_bullmq or action == "remove") and fields[DEDUPLICATION]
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
  unindex(leaving)
  if action == "clean" then
    emit_event("cleaned", "count", #leaving)
  else
    for _, id in ipairs(leaving) do emit_event("removed", "jobId", id, "prev", part) end
  end
  return apply()
end

-- Enqueues a job. Returns the wait list, and the marker in it that a promotion makes obsolete.
local function enqueue(id, job, push)
  local list, is_open = waiting_list()
  local length, priority = call("LLEN", list), tonumber(call("HGET", job, "priority")) or 0
  local head = action == "promote" and not is_bull and call("LINDEX", list, 0)
  local outdated = head and head:sub(1, 2) == "0:" and head  -- it woke workers for a delayed job
  if outdated then length = length - 1 end
  if action == "retry" and not has("retry_keeps_priority") then priority = 0 end
  local is_listed = push_job(list, id, priority, push, undo_by)
  if is_open then wake(length == 0 and not is_listed) end
  return list, outdated
end

local function retry(id, job, fields, score)
  local parent, forgetting = fields[PARENT], {}
  for _, outcome in ipairs(find_outcomes(job, parent)) do
    if is_release_unknown or has(outcome.behavior) then table.insert(forgetting, outcome) end
  end
  enqueue(id, job, read_options(job).lifo == true and "RPUSH" or "LPUSH")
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
    local score, fingerprint = next_planned()
    local why = fields and not is_as_planned(fields, positions[index], score, fingerprint) and "changed"
      or fields and get_skip_reason(id, job, fields)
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
