-- Replaces an outdated job, scheduler, held job or limits, unless they changed since they were read.
-- ARGV, after the action: the time in ms, then the arguments of each correction; see correcting.py.
-- Returns a verdict for each: `corrected`, `changed` or `active`.
local now = tonumber(take())

local function take_list()
  local values = {}
  for index = 1, tonumber(take()) do values[index] = take() end
  return values
end

local function has_fields(key, fields)
  if call("HLEN", key) ~= #fields / 2 then return false end
  for at = 1, #fields, 2 do
    if call("HGET", key, fields[at]) ~= fields[at + 1] then return false end
  end
  return true
end

local function is_unchanged(job)
  for _, part in ipairs(SORTED_STATES) do
    local score = call("ZSCORE", base .. part, job.id)
    if (score and tonumber(score)) ~= (part == job.state and tonumber(job.place)) then return false end
  end
  local name = job.deduplication[1]
  if name and not has_fields(base .. "dn:" .. name, {unpack(job.deduplication, 3)}) then return false end
  return has_fields(base .. job.id, job.fields) and call("EXISTS", base .. job.id .. ":dependencies") == 0
end

local function take_job()
  local id = take()
  if id == "" then return end
  return {
    id = id, timestamp = take(), name = take(), state = take(), place = take(), priority = tonumber(take()),
    fields = take_list(), logs = take_list(), deduplication = take_list(),
  }
end

local function has_ended(job) return job.state == "completed" or job.state == "failed" end

local function remove_job(job)
  if job.state == "waiting" then
    write("LREM", base .. "wait", -1, job.id)
    write("LREM", base .. "paused", -1, job.id)
  else
    write("ZREM", base .. job.state, job.id)
  end
  unindex({job.id})
  write("DEL", base .. job.id, base .. job.id .. ":logs")
  local name = job.deduplication[1]
  if name and call("GET", base .. "de:" .. name) == job.id then
    write("DEL", base .. "de:" .. name, base .. "dn:" .. name)
  end
end

-- Makes a job the owner of its deduplication key, unless a newer job is.
local function deduplicate(job, old)
  local name, ends = job.deduplication[1], tonumber(job.deduplication[2])
  if not name or ends >= 0 and ends <= now then return end
  local key = base .. "de:" .. name
  local owner = call("GET", key)
  local added = owner and not (old and owner == old.id) and tonumber(call("HGET", base .. owner, "timestamp"))
  if added and added > (tonumber(job.timestamp) or 0) then return end
  write("SET", key, job.id)
  if ends >= 0 then write("PEXPIRE", key, string.format("%d", ends - now)) end
  write("DEL", base .. "dn:" .. name)
  write_all("HSET", base .. "dn:" .. name, job.deduplication, 3)
end

local function enqueue(job, old)
  local list, is_open = waiting_list()
  if job.state == "waiting" then
    local is_behind_other = job.place ~= "" and not (old and job.place == old.id)
    if job.priority > 0 and not has("prioritized_set") and old and old.state == "waiting" then
      -- The position depends on the list without the old job.
      local failure = check_permissions({{"LINSERT", list, "BEFORE", "", ""}, {"RPUSH", list, ""},
        {"ZADD", base .. "priority", 0, ""}}) or commit()
      if failure then error(failure) end
    end
    if job.priority == 0 and is_behind_other and call("LPOS", list, job.place) then
      write("LINSERT", list, "BEFORE", job.place, job.id)
    else
      push_job(list, job.id, job.priority, "LPUSH", function() end)
    end
  else
    write("ZADD", base .. job.state, job.place, job.id)
  end
  if has_ended(job) then return end
  if job.state == "delayed" then
    emit_event("delayed", "jobId", job.id, "delay", string.format("%d", tonumber(job.place) / 0x1000))
  else
    emit_event("waiting", "jobId", job.id)
  end
  if is_open then wake(job.priority > 0 and call("LLEN", list) == 0) end
end

local function add_job(job, old)
  local hash = base .. job.id
  write_all("HSET", hash, job.fields)
  write_all("RPUSH", hash .. ":logs", job.logs)
  deduplicate(job, old)
  enqueue(job, old)
end

local function replace_job(old, new, mark, is_generated, is_held)
  if old and not is_unchanged(old) then return "changed" end
  if old and call("LPOS", base .. "active", old.id) then return "active" end
  local is_same_id = old and new and old.id == new.id
  local is_restored = progress_of(mark)
  if is_restored and (is_same_id or not old) then return "changed" end
  if new and not (is_restored or is_same_id) and call("EXISTS", base .. new.id) == 1 then return "changed" end

  local is_same_job = is_same_id and old.timestamp == new.timestamp
  if old then
    -- The marker tells a backup that this deletion is not a loss.
    remember(old.id .. "@" .. old.timestamp .. (is_same_job and "@changed" or "@outdated"), "removed")
    remove_job(old)
    if not is_same_job then emit_event("removed", "jobId", old.id, "prev", old.state) end
  end
  if new and not is_restored then
    if mark ~= "" then remember(mark, is_held and "held" or "restored") end
    write("HDEL", history, new.id .. "@" .. new.timestamp .. "@outdated")  -- after an undo
    if is_generated and tonumber(new.id) > (tonumber(call("GET", base .. "id")) or 0) then
      write("SET", base .. "id", new.id)
    end
    if not (is_same_job or has_ended(new)) then emit_event("added", "jobId", new.id, "name", new.name) end
    add_job(new, old)
  elseif new and call("HGET", base .. new.id, "timestamp") == new.timestamp
    and call("HEXISTS", base .. new.id, "finishedOn") == 0 then
    deduplicate(new, old)
  end
  return "corrected"
end

local CORRECTIONS = {}

function CORRECTIONS.job(is_held)
  local old, new, mark, is_generated = take_job(), take_job(), take(), take() == "1"
  -- A scheduler stops without its next job, so the scheduler must be corrected first.
  local due, scheduler = find_scheduled_run(old and old.id or "")
  if due and (not new or has_ended(new)) then
    for _, name in ipairs(call("ZRANGEBYSCORE", base .. "repeat", due, due)) do
      if not scheduler or name == scheduler then return "changed" end
    end
  end
  -- A held job must not overtake an earlier one that the server still holds.
  if is_held and call("EXISTS", base .. "dn:" .. new.deduplication[1]) == 1 then return "active" end
  return replace_job(old, new, mark, is_generated, is_held)
end

function CORRECTIONS.release() return CORRECTIONS.job(true) end

function CORRECTIONS.scheduler()
  local name, old_due, old_fields, old_job = take(), take(), take_list(), take_job()
  local due, fields, job = take(), take_list(), take_job()
  local key, score = base .. "repeat:" .. name, call("ZSCORE", base .. "repeat", name)
  if tonumber(score or "") ~= tonumber(old_due) or not has_fields(key, old_fields) then return "changed" end
  if job and not (old_job and old_job.id == job.id) and call("EXISTS", base .. job.id) == 1 then
    if call("HEXISTS", base .. job.id, "finishedOn") == 1 then return "changed" end
    job = nil
  end
  local verdict = replace_job(old_job, job, "", false)
  if verdict ~= "corrected" then return verdict end
  write("DEL", key)
  if due == "" then write("ZREM", base .. "repeat", name) else write("ZADD", base .. "repeat", due, name) end
  write_all("HSET", key, fields)
  return verdict
end

function CORRECTIONS.held()
  local old, new, mark = take_job(), take_job(), take()
  local name = new.deduplication[1]
  local owner = call("GET", base .. "de:" .. name)
  local live = call("HMGET", base .. old.id, "timestamp", "finishedOn")
  if progress_of(mark) or live[1] ~= old.timestamp or live[2] or owner and owner ~= old.id
    or not has_fields(base .. "dn:" .. name, {unpack(old.deduplication, 3)}) then
    return "changed"
  end
  remember(mark, "held")
  deduplicate(new, old)
  return "corrected"
end

function CORRECTIONS.settings()
  local names, old, new = take_list(), take_list(), take_list()
  for at, name in ipairs(names) do
    if (call("HGET", meta, name) or "") ~= old[at] then return "changed" end
  end
  for at, name in ipairs(names) do
    if new[at] == "" then write("HDEL", meta, name) else write("HSET", meta, name, new[at]) end
  end
  return "corrected"
end

local verdicts = {}
while cursor < #ARGV do
  verdicts[#verdicts + 1] = CORRECTIONS[take()]()
  local failure = commit()
  if failure then return redis.error_reply(failure) end
end
return verdicts
