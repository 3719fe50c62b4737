-- Restores a batch of jobs. If a command fails, the jobs that are not in a state yet are rolled back.
-- ARGV: the action; the time in ms; whether to ignore the history; the lowest value that the ID counter
-- may have; and in a pipeline, the mark of a job that must already be restored (otherwise the script
-- returns nil). Then, for each job:
--   * its ID, timestamp, name, mark (if it would run again), file, deduplication ID and its expiry;
--   * unless the action is `check`: its `stamp` if it is orphaned or stuck, its state key, its position
--     (a score, the ID of the job ahead, or an active job's lock token), its priority, and its number of keys;
--   * for each key: the suffix, and the values as a length-prefixed list.
-- Jobs that have only a hash can instead be one MessagePack argument, which is much faster to send.
-- The script returns nil if the server cannot unpack it.
-- The action `head` pushes jobs to the head of the wait list, `stage` does not enqueue them yet, and
-- `note` only records the jobs that need no restore. Otherwise each job goes after the job ahead.
-- Returns the key of the wait list, then a verdict for each job; see destination.py.
local now, again = tonumber(take()), take() == "1"
local last_id, required_mark = tonumber(take()), take()
if last_id > 0 and (tonumber(redis.pcall("GET", base .. "id") or 0) or last_id) < last_id then
  return redis.error_reply("RESET the queue was deleted again, so new jobs would overwrite the restored ones")
end
if required_mark ~= "" and progress_of(required_mark) ~= "restored" then return false end
local list, is_open = waiting_list()
local length = call("LLEN", list)
local ADD_COMMANDS = {hash = "HSET", list = "RPUSH", set = "SADD"}
local key_types = {[""] = "hash"}  -- the job's own hash has no suffix
for suffix, kind in pairs(JOB_KEY_TYPES) do key_types[suffix] = kind end

-- Writes that are only safe once the jobs are in their states.
local later = {}
local function write_later(...) later[#later + 1] = {...} end

-- Returns a fingerprint of a job's progress, or nil if the job is in a sorted set or may be in a
-- BullMQ Pro group. It changes when a worker starts the job, and when a restore enqueues it.
local function stamp_of(id)
  for _, part in ipairs(SORTED_STATES) do
    if call("ZSCORE", base .. part, id) then return end
  end
  local live = call("HMGET", base .. id, "processedOn", "finishedOn", "gid")
  if live[3] then return end
  live[3] = call("HGET", history, "placed " .. id)
  for at = 1, 3 do live[at] = (live[at] or ""):match("^%d*") end
  return table.concat(live, "/")
end

-- Read once for the whole batch, which is safe because nothing is written before `commit`.
local are_ids_free, are_marks_absent = false, false
local used_states = {}
for _, part in ipairs(SORTED_STATES) do
  if redis.pcall("ZCARD", base .. part) ~= 0 then table.insert(used_states, part) end
end
local known_files = {}
local function is_known_file(file)
  known_files[file] = known_files[file] or call("HEXISTS", history, file)
  return known_files[file] == 1
end

local function is_same(id, job)
  if are_ids_free then return false end
  local live = redis.pcall("HMGET", base .. id, "timestamp", "name")
  return live[1] == job.timestamp and (live[2] or "") == job.name, live[1]
end

-- Returns the id that a job had before a restore gave it a new one.
local function former_id(job)
  local suffix = "-" .. job.timestamp
  return job.id:sub(-#suffix) == suffix and job.id:sub(1, -#suffix - 1)
end

-- Returns the other id under which the server may have a job.
local function alias_of(job) return former_id(job) or job.id .. "-" .. job.timestamp end

-- An older owner of a deduplication key has come back with a snapshot, and does not do this job's work.
local function is_outdated(owner, job)
  local added = type(owner) == "string" and tonumber(redis.pcall("HGET", base .. owner, "timestamp"))
  return added and added < (tonumber(job.timestamp) or 0)
end

-- Returns whether a newer job exists that this job would have deduplicated.
local function is_duplicate(job)
  local owner = call("GET", base .. "de:" .. job.deduplication)
  if not owner then return false end
  local live = redis.pcall("HMGET", base .. owner, "timestamp", "deid", "finishedOn")
  if live[2] ~= job.deduplication then return owner ~= job.id and job.ends > now end
  if is_outdated(owner, job) then return false end
  if job.ends < 0 then return not live[3] end
  return (tonumber(live[1]) or 0) < job.ends
end

-- Returns whether an id belongs to a job that `keepLastIfActive` holds back. When BullMQ adds that
-- job, it overwrites any other with the id.
local MAX_ACTIVE, held_ids = 1000, nil
local function is_held(id)
  if not held_ids then
    held_ids = {}
    for _, active in ipairs(call("LRANGE", base .. "active", 0, MAX_ACTIVE - 1)) do
      local name = redis.pcall("HGET", base .. active, "deid")
      local held = type(name) == "string" and call("HGET", base .. "dn:" .. name, "jid")
      if held then held_ids[held] = true end
    end
  end
  return held_ids[id]
end

local taken = {}
local function classify(job)
  local id, seen = job.id, job.seen
  if taken[id] then return "present" end
  local is_there, is_used = is_same(id, job)
  if is_there then
    if seen == "staged" then  -- `queues repair` may have requeued it after an interrupted restore
      local has_moved_on = call("HEXISTS", base .. id, "repairedOn") == 1 and not stamp_of(id)
      return has_moved_on and "present" or "staged"
    end
    if (is_plan or job.stamp == "childless") and is_childless(base, id) then return "childless" end
    if job.stamp == "spent" and call("HEXISTS", base .. id, "finishedOn") == 1 then return "stub" end
    local stamp = (is_plan or job.stamp ~= "") and stamp_of(id)
    if not stamp then return "present" end
    if not is_plan then return stamp == job.stamp and "unplaced" or "present" end
    local locked, completed = call("EXISTS", base .. id .. ":lock"), call("HEXISTS", base .. id, "returnvalue")
    return table.concat({"unscored", stamp, locked, completed}, " ")
  end
  if is_used and find_scheduled_run(id) then return "present" end  -- its scheduler has added it again
  if not are_ids_free and is_same(alias_of(job), job) then
    return is_plan and not former_id(job) and "renamed" or "present"
  end
  -- It may be done by now: restored before, or taken by a worker after it was saved.
  if job.mark ~= "" and not again then
    if seen == "restored" or seen == "held" then return "before" end
    if not seen and is_known_file(job.file) then return is_plan and "unmarked" or "before" end
  end
  local was_duplicate = (seen == "replaced" or seen == "skipped") and not again
  if job.deduplication ~= "" and (was_duplicate or is_duplicate(job)) then
    return "duplicate"
  end
  if are_ids_free or not is_used and call("EXISTS", base .. id) == 0 then
    return is_held(id) and "conflict" or "back"
  end
  if not is_stub(id) then return "conflict" end
  return is_plan and "back" or "stub"
end

local released_keys = {}  -- the deduplication keys that lose their owner in this batch

-- Removes a held job's generated id if a new job has it. BullMQ then generates another.
local function drop_taken_id(name, id, is_reserved)
  if type(id) ~= "string" or not id:match("^%d+$") then return end
  if call("EXISTS", base .. id) == 1 or is_reserved and is_reserved(id) then
    write_later("HDEL", base .. "dn:" .. name, "jid")
  end
end

-- Restores a job's deduplication key, unless it has expired or a newer job owns it.
local function deduplicate(job, first, last)
  local id, name, ends = job.id, ARGV[first], tonumber(ARGV[first + 1])
  local key = base .. "de:" .. name
  local owner = not released_keys[key] and redis.pcall("GET", key)
  -- An outdated owner keeps the key if it holds another job back, which only it can release.
  local is_free = not owner or is_outdated(owner, job) and call("EXISTS", base .. "dn:" .. name) == 0
  -- The key of an overwritten job still has its former ID, which now belongs to another job.
  is_free = is_free or owner == former_id(job) and redis.pcall("HGET", base .. owner, "deid") ~= name
  if not is_free or ends >= 0 and ends <= now then return end
  if ends < 0 then
    write_later("SET", key, id)
  else
    write_later("SET", key, id, "PX", string.format("%d", ends - now))
  end
  local is_released = job.held_mark and not again and progress_of(job.held_mark)
  if last > first + 1 and not is_released then
    if job.held_mark and job.mark ~= "" then write_later("HSET", history, job.held_mark, "held") end
    write_later("DEL", base .. "dn:" .. name)
    write_later("HSET", base .. "dn:" .. name, unpack(ARGV, first + 2, last))
    for at = first + 2, last, 2 do
      if ARGV[at] == "jid" then drop_taken_id(name, ARGV[at + 1], is_held) end
    end
  end
end

-- An expiry that has passed is not set: it would leave an id without a job in the state.
local function expire(id, first, last)
  for at = first, last, 2 do
    local left = tonumber(ARGV[at + 1]) - now
    if key_types[ARGV[at]] and left > 0 then
      write_later("PEXPIRE", base .. id .. ARGV[at], string.format("%d", left))
    end
  end
end

-- Returns whether the job at a child's key still is that child, and not another with its ID.
local function is_child_of(job, child, parent_key)
  if parent_key == base .. job.id then return true end
  if parent_key ~= base .. alias_of(job) then return false end
  -- Another flow may have taken both IDs.
  local links = call("SISMEMBER", parent_key .. ":dependencies", child)
    + call("HEXISTS", parent_key .. ":processed", child) + call("HEXISTS", parent_key .. ":failed", child)
  return links == 0 and not call("ZSCORE", parent_key .. ":unsuccessful", child)
end

-- A child that is still on the server has to report to its parent's new id.
local function repoint(job, child, live)
  local former = former_id(job)
  if not former or live[5] ~= base .. former then return end
  local is_json, parent = pcall(cjson.decode, live[4])
  if not is_json or type(parent) ~= "table" then return end
  parent.id = job.id
  write("HSET", child, "parentKey", base .. job.id, "parent", cjson.encode(parent))
end

-- If a child has finished in the meantime, updates its parent as BullMQ would have.
-- Returns `pending`, `ended`, or `release` if the parent goes on without its other children.
-- `results` has the return values of the children that are known to have completed.
local function await(parent, child, results)
  local job = base .. parent.id
  local fields = {"finishedOn", "returnvalue", "failedReason", "parent", "parentKey", "timestamp"}
  local live = is_allowed("EXISTS", child) and redis.pcall("HMGET", child, unpack(fields)) or {}
  if not (live[6] and is_child_of(parent, child, live[5])) then  -- it is gone, or only a stub
    live = {}
    -- A child records its outcome under the parent's keys even if the parent's hash is gone.
    for _, part in ipairs({":processed", ":failed"}) do
      local outcome = part == ":processed" and results[child] or call("HGET", job .. part, child)
      if outcome then
        write("HSET", job .. part, child, outcome)
        return "ended"
      end
    end
  end
  if live[1] and live[2] then
    write("HSET", job .. ":processed", child, live[2])
    return "ended"
  end
  local is_json, policy = pcall(cjson.decode, live[1] and live[4] or "")
  if not is_json or type(policy) ~= "table" then policy = {} end
  if policy.fpof == true and has("deferred_failure") and tonumber(live[1]) then
    write("ZADD", job .. ":unsuccessful", live[1], child)
    write("HSET", job, "defa", "child " .. child .. " failed")
    return "release"
  elseif policy.cpof == true or policy.idof == true then
    write("HSET", job .. ":failed", child, live[3] or "")
    return policy.cpof == true and "release" or "ended"
  elseif policy.rdof == true then
    return "ended"
  end
  write("SADD", job .. ":dependencies", child)
  repoint(parent, child, live)
  return "pending"
end

local function results_in(keys)
  local results = {}
  for _, key in ipairs(keys) do
    for at = key.first, key.name == ":processed" and key.last or 0, 2 do results[ARGV[at]] = ARGV[at + 1] end
  end
  return results
end

-- Gives a parent that is still waiting the results that were deleted from it.
local function add_results(job, keys)
  local hash = base .. job.id
  if not is_same(job.id, job) or call("HEXISTS", hash, "finishedOn") == 1 then return end
  for child, result in pairs(results_in(keys)) do
    local is_known = call("HEXISTS", hash .. ":processed", child) + call("SISMEMBER", hash .. ":dependencies", child)
    if is_known == 0 then write("HSET", hash .. ":processed", child, result) end
  end
end

-- Returns whether a job was saved with children, and has no set of them on the server.
local function lacks_children(job, keys)
  if job.part == "completed" or job.part == "failed" then return false end
  for _, key in ipairs(keys) do
    if key.name == ":dependencies" or key.name == ":processed" then
      return call("EXISTS", base .. job.id .. ":dependencies") == 0
    end
  end
  return false
end

-- Returns whether a job's id is still in a sorted set from which it would run twice, or be deleted by retention.
local function has_stale_state(job)
  for _, part in ipairs(used_states) do
    local would_run = part ~= "completed" and part ~= "failed"
    local is_harmful = part == "waiting-children" or part ~= job.part and (would_run or job.mark ~= "")
    if is_harmful and call("ZSCORE", base .. part, job.id) then return true end
  end
  return false
end

local unlisted = {}

-- Takes an id out of the state in which a deletion has left it, so that it is not in two.
local function clear_states(id)
  local is_scored = false
  for _, part in ipairs(SORTED_STATES) do
    if call("ZSCORE", base .. part, id) then
      is_scored = true
      write("ZREM", base .. part, id)
    end
  end
  if is_scored then return end
  write("LREM", base .. "active", 0, id)
  write("LREM", list, 0, id)
  unlisted[id] = true
end

-- Writes the keys of a job, and returns whether it is a parent that has nothing left to wait for.
local function write_keys(job, keys)
  local hash = base .. job.id
  if job.fields then return write_all("HSET", hash, job.fields) end
  local outcomes  -- stays nil if no pending child was saved, since the children are then unknown
  for _, key in ipairs(keys) do  -- remnants of the job would double its log
    if job.is_new and key.name ~= "" and key_types[key.name] then write("DEL", hash .. key.name) end
  end
  for _, key in ipairs(keys) do
    if not job.is_new and key.name ~= ":dependencies" and key.name ~= ":processed" then
      -- The server has the job, and lacks only the state of its children.
    elseif key.name == "held mark" then
      job.held_mark = ARGV[key.first]
    elseif key.name == "deduplication" then
      deduplicate(job, key.first, key.last)
    elseif key.name == "expiries" then
      expire(job.id, key.first, key.last)
    elseif key.name == ":dependencies" then
      outcomes = {}
      local results = results_in(keys)
      for at = key.first, key.last do outcomes[await(job, ARGV[at], results)] = true end
    elseif key_types[key.name] == "zset" then
      for at = key.first, key.last, 2 do write("ZADD", hash .. key.name, ARGV[at + 1], ARGV[at]) end
    elseif key.name ~= "" then
      write_all(ADD_COMMANDS[key_types[key.name]], hash .. key.name, ARGV, key.first, key.last)
    end
  end
  if job.is_new then  -- last, so a job that exists is whole
    write_all("HSET", hash, ARGV, keys[1].first, keys[1].last)
  end
  return outcomes and (outcomes.release or not outcomes.pending)
end

-- Like `write_keys`, for a job whose keys still exist. An active job may be restored as failed.
local function adopt(job, fields)
  local hash = base .. job.id
  if job.mark ~= "" then
    remember("placed " .. job.id, (tonumber(job.stamp:match("%d*$")) or 0) + 1)
  end
  for at = fields.first, job.part == "failed" and fields.last or 0, 2 do
    if ARGV[at] == "failedReason" or ARGV[at] == "finishedOn" then write("HSETNX", hash, ARGV[at], ARGV[at + 1]) end
  end
end

-- Reads the next job's keys from ARGV. Also returns whether an unrelated key uses one of their names.
local function take_keys(id)
  local keys, is_blocked = {}, false
  for index = 1, tonumber(take()) do
    local name, size = take(), tonumber(take())
    keys[index] = {name = name, first = cursor + 1, last = cursor + size}
    cursor = cursor + size
    if name ~= "" and key_types[name] then
      local key = base .. id .. name
      local kind = call("TYPE", key).ok
      is_blocked = is_blocked or kind ~= "none" and kind ~= key_types[name]
        or kind == "hash" and call("HEXISTS", key, "opts") == 1
    end
  end
  return keys, is_blocked
end

local function get_saved_field(fields, name)
  local values = fields.values or ARGV
  for at = fields.first, fields.last, 2 do
    if values[at] == name then return values[at + 1] end
  end
  return nil
end

local waiting, active, marks, scored, written = {}, {}, {}, {}, {}
local function set_mark(job, progress)
  if job.mark == "" then return end
  table.insert(marks, job.mark)
  table.insert(marks, progress)
end

-- After a deletion, new jobs get the same generated IDs. These fields show which events belong to
-- a restored job: those after the queue's last event, and under its new ID if it was renamed.
local placed_files = {}
local function note_placement(job)
  local file = not is_bull and job.mark:match("^%d+@%d+(@.+)$")
  if not file then return end
  if former_id(job) or job.seen then
    table.insert(marks, "renamed " .. job.mark)
    table.insert(marks, former_id(job) and "yes" or "no")
  end
  if placed_files[file] then return end
  placed_files[file] = true
  local last = redis.pcall("XREVRANGE", events, "+", "-", "COUNT", 1)
  if last.err then return end
  table.insert(marks, "after " .. (last[1] and last[1][1] or "0-0") .. file)
  table.insert(marks, "yes")
end

-- Records which jobs of a backup this batch writes, and at which point among the queue's events.
-- A backup takes that as proof that the jobs were on the server. See `history.RestoredBatch`.
local function record_batch()
  local batches = {}
  for _, job in ipairs(written) do
    local is_from_backup = job.mark:sub(-#job.file - 1) == "@" .. job.file or job.part == "failed"
    if job.file ~= "" and is_from_backup then
      local batch = batches[job.file] or {"", call("GET", base .. "id") or "0"}
      batches[job.file] = batch
      batch[#batch + 1] = job.id
      batch[#batch + 1] = job.timestamp
      batch[#batch + 1] = action == "stage" and "staged" or job.part
    end
  end
  if not next(batches) then return end
  local last = redis.pcall("XREVRANGE", events, "+", "-", "COUNT", 1)
  local time = string.format("%d", math.max(now, (tonumber(call("HGET", history, "last batch")) or 0) + 1))
  for file, batch in pairs(batches) do
    batch[1] = last[1] and last[1][1] or ""
    marks[#marks + 1] = "batch " .. time .. "@" .. file
    marks[#marks + 1] = cjson.encode(batch)
  end
  marks[#marks + 1] = "last batch"
  marks[#marks + 1] = time
end

-- The lock lasts until the worker renews it. Bull never does, once a renewal has failed.
local LOCK_MS = is_bull and 600000 or 90000
local function lock_job(job)
  local hash = base .. job.id
  -- If the job stalls, the restart is to blame. BullMQ 5 has renamed the counter.
  for _, counter in ipairs({"stalledCounter", has("marker_key") and "stc" or nil}) do
    write("HSET", hash, counter, math.max(tonumber(get_saved_field(job.keys[1], counter)) or 0, 0) - 1)
  end
  write("SET", hash .. ":lock", job.place, "PX", LOCK_MS)
end

local function place_job(job)
  if job.part == "wait" then
    waiting[#waiting + 1] = job
    if job.priority > 0 and not has("prioritized_set") then
      write_later("ZADD", base .. "priority", job.priority, job.id)
    end
  elseif job.part == "active" then
    lock_job(job)
    active[#active + 1] = job.id
  elseif job.part ~= "" then
    scored[job.part] = scored[job.part] or call("ZCARD", base .. job.part) and {}  -- fails on another type
    table.insert(scored[job.part], job.place)
    table.insert(scored[job.part], job.id)
  end
end

local function enqueue(job)
  if job.place ~= "" and not unlisted[job.place] and call("LPOS", list, job.place) then
    write("LINSERT", list, "BEFORE", job.place, job.id)
  else
    write("RPUSH", list, job.id)  -- the job ahead is gone, so this one is next
  end
end

-- If only the job that held this one back was lost, the server still has this job in a `dn` key.
-- BullMQ would add it from there again as soon as the restored job has finished.
local function drop_held_copy(job, fields)
  local key = base .. "dn:" .. job.deduplication
  local held = redis.pcall("HMGET", key, "jid", "data")
  local has_same_id = held[1] and (held[1] == job.id or held[1] == former_id(job))
  local is_unnumbered = not held[1] and job.id:sub(-5) == "-next"
  if (has_same_id or is_unnumbered) and held[2] == get_saved_field(fields, "data") then
    write_later("DEL", key)
    released_keys[base .. "de:" .. job.deduplication] = true  -- as in BullMQ, this job takes it over
  end
end

-- An active job that is restored as failed may still own its deduplication key. No worker will
-- delete that key, so BullMQ would discard every later job with its deduplication ID.
local function release_key(job)
  local fields = job.keys[1] or {values = job.fields, first = 1, last = #job.fields}
  local name = get_saved_field(fields, "deid")
  local key = name and base .. "de:" .. name
  if key and redis.pcall("GET", key) == job.id and redis.pcall("PTTL", key) == -1 then
    write("DEL", key)
    released_keys[key] = true
  end
end

-- Collects the writes for a job, and returns its verdict.
local function restore(job)
  local keys = job.keys
  local verdict = classify(job)
  job.is_new = verdict == "back" or verdict == "stub"
  if job.is_new and job.is_blocked then return "conflict" end
  if verdict == "duplicate" then set_mark(job, "replaced") end
  if verdict == "present" and job.part == "waiting-children" then
    -- Its children are put back once, so a later restore must not bring it back without them.
    set_mark(job, "restored")
    add_results(job, keys)
  end
  local needs_keys = job.is_new or verdict == "childless"
    or verdict == "unplaced" and lacks_children(job, keys)
  if not (needs_keys or verdict == "staged" or verdict == "unplaced") then return verdict end
  if action == "note" then return "back" end

  if verdict == "stub" then  -- without its lock, a worker that has the stub cannot finish the job
    write("DEL", base .. job.id, base .. job.id .. ":lock")
  end
  if verdict == "stub" or needs_keys and has_stale_state(job) then
    clear_states(job.id)
  end
  if job.deduplication ~= "" then
    if job.is_new then drop_held_copy(job, keys[1]) end
    -- An eviction can reset the counter and leave the held job.
    drop_taken_id(job.deduplication, redis.pcall("HGET", base .. "dn:" .. job.deduplication, "jid"))
  end
  if job.part == "failed" then release_key(job) end
  if verdict == "unplaced" then adopt(job, keys[1]) end
  local is_released = false
  if needs_keys then
    is_released = write_keys(job, keys)
  elseif job.part == "waiting-children" then
    add_results(job, keys)
  end
  if is_released and job.part == "waiting-children" then
    job.part, job.place = "wait", ""
    local delay = tonumber(get_saved_field(keys[1], "delay")) or 0
    if delay > 0 then
      job.part, job.place = "delayed", string.format("%d", (now + delay) * 0x1000)
    elseif job.priority > 0 and has("prioritized_set") then
      job.part, job.place = "prioritized", string.format("%d", job.priority * 0x100000000)
    end
  end
  taken[job.id], written[#written + 1] = true, job
  if job.token then write("DEL", merged_list(job.token)) end  -- or two restores could both place it
  set_mark(job, action == "stage" and "staged" or "restored")
  if job.is_new then note_placement(job) end
  if action ~= "stage" then place_job(job) end
  return "back"
end

-- Undoes a job after a failed command. The mark is reset first, or the deleted job would count as
-- finished. If that fails too, the job stays intact but orphaned, and the next restore finds it.
local function roll_back(job)
  local mark = job.mark ~= "" and call("HGET", history, job.mark)
  if action == "stage" then
    if mark == "staged" then return end
  elseif job.part == "" or call((job.part == "wait" or job.part == "active") and "LPOS" or "ZSCORE",
    job.part == "wait" and list or base .. job.part, job.id) then
    return
  end
  if mark == "restored" and job.seen ~= "restored" then
    if job.seen then call("HSET", history, job.mark, job.seen) else call("HDEL", history, job.mark) end
  end
  for name in pairs(job.is_new and key_types or {}) do
    local key = base .. job.id .. name
    local is_other = name ~= "" and (call("TYPE", key).ok ~= key_types[name]
      or key_types[name] == "hash" and call("HEXISTS", key, "opts") == 1)
    if not is_other then call("DEL", key) end
  end
end

if is_plan then  -- fails before the first write, if a state is a key of another program
  for _, part in ipairs(SORTED_STATES) do call("ZCARD", base .. part) end
end

local jobs, job_keys, job_marks = {}, {}, {}
if cursor + 1 == #ARGV then
  local is_unpacked, rows = pcall(function() return cmsgpack.unpack(take()) end)
  if not is_unpacked then return false end
  for index, row in ipairs(rows) do
    jobs[index] = {
      id = row[1], timestamp = row[2], name = row[3], mark = row[4], file = row[5], deduplication = "",
      stamp = "", part = row[6], place = row[7], priority = row[8], fields = row[9], keys = {},
    }
  end
end
while cursor < #ARGV do
  local job = {
    id = take(), timestamp = take(), name = take(), mark = take(), file = take(),
    deduplication = take(), ends = tonumber(take()),
  }
  if not is_plan then
    job.stamp, job.part, job.place, job.priority = take(), take(), take(), tonumber(take())
    job.keys, job.is_blocked = take_keys(job.id)
  end
  jobs[#jobs + 1] = job
end
for _, job in ipairs(jobs) do
  job_keys[#job_keys + 1] = base .. job.id
  job_keys[#job_keys + 1] = base .. alias_of(job)
  if job.mark ~= "" then job_marks[#job_marks + 1] = job.mark end
end
if #jobs > 0 and #jobs <= 1000 then  -- `unpack` has a limit
  are_ids_free = redis.pcall("EXISTS", unpack(job_keys)) == 0
  are_marks_absent = true
  for _, progress in ipairs(#job_marks > 0 and call("HMGET", history, unpack(job_marks)) or {}) do
    if progress then are_marks_absent = false end
  end
end

local verdicts = {list}
for _, job in ipairs(jobs) do
  if not are_marks_absent then job.seen, job.token = progress_of(job.mark) end
  verdicts[#verdicts + 1] = (is_plan and classify or restore)(job)
end
if is_plan then return verdicts end

if action == "stage" then  -- refuse now what would leave the staged jobs outside the list
  local new = merged_list("")
  local failure = check_permissions({
    {"RPUSH", new, ""}, {"LPUSH", new, ""}, {"RENAME", new, list}, {"PERSIST", new}, {"DEL", new},
    {"LINSERT", list, "BEFORE", "", ""}, {"LSET", new, 0, ""}, {"LREM", new, 1, ""},
  })
  if failure then return redis.error_reply(failure) end
end
record_batch()
if #marks > 0 then
  remember(marks[1], marks[2])
  write_all("HSET", history, marks, 3)
end
for part, entries in pairs(scored) do write_all("ZADD", base .. part, entries) end
write_all("LPUSH", base .. "active", active)
if action == "head" then
  local ids = {}
  for index, job in ipairs(waiting) do ids[index] = job.id end
  write_all("LPUSH", list, ids)
else
  for _, job in ipairs(waiting) do enqueue(job) end
end
for _, command in ipairs(later) do write(unpack(command)) end
if is_open and (#waiting > 0 or scored.prioritized or scored.delayed) then
  wake(#waiting == 0 and length == 0 and scored.prioritized)
end

local is_done, failure = pcall(commit)
if not is_done then
  for _, job in ipairs(written) do pcall(roll_back, job) end
end
if failure then return redis.error_reply(type(failure) == "table" and failure.err or failure) end
return verdicts
