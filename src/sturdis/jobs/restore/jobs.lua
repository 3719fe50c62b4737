-- Restores a batch of jobs, all of it or nothing.
-- ARGV: the action; the time in ms; whether to ignore the history; then for each job: its id, timestamp,
-- name, mark (if it would run again) and file. Unless the action is `check` there follow: the key of
-- its state; its place, a score or the id of the job ahead; its priority; the number of its keys, and
-- for each the suffix, the number of strings, and these.
-- The action says how jobs enter the wait list: at its `head`; near its `tail`; anywhere, by a `search`
-- for each; or not yet (`stage`). Returns the wait list's key, then a verdict for each job.
local now, again = tonumber(take()), take() == "1"
local TAIL_WINDOW = 2000  -- restore_lists.py
local list, is_open = waiting_list()
local length = call("LLEN", list)
local parts = {
  [""] = {"hash", "HSET"}, [":logs"] = {"list", "RPUSH"}, [":processed"] = {"hash", "HSET"},
  [":failed"] = {"hash", "HSET"}, [":dependencies"] = {"set"}, [":unsuccessful"] = {"zset"},
}

local taken = {}
local function judge(id, timestamp, name, mark, file)
  if taken[id] then return "present" end
  local seen, token = progress_of(mark)
  local kind = call("TYPE", base .. id).ok
  local live = kind == "hash" and call("HMGET", base .. id, "timestamp", "name") or {}
  if live[1] == timestamp and (live[2] or "") == name then
    return seen == "staged" and "staged" or "present", token
  end
  if live[1] and id:find("^repeat:") then return "present" end  -- its scheduler has added it again
  -- It may be done by now: restored before, or taken by a worker after it was saved.
  if mark ~= "" and not again then
    if seen == "restored" or not seen and call("HEXISTS", history, file) == 1 then return "before" end
  end
  return kind == "none" and "back" or "conflict"
end

-- Further jobs are recognised as the same again, unless another job has taken that place.
local function deduplicate(id, first, last)
  local name, ends = ARGV[first], tonumber(ARGV[first + 1])
  local key = base .. "de:" .. name
  if call("EXISTS", key) == 1 or ends >= 0 and ends <= now then return end
  write("SET", key, id)
  if ends >= 0 then write("PEXPIRE", key, string.format("%d", ends - now)) end
  if last > first + 1 then
    write("DEL", base .. "dn:" .. name)
    write_all("HSET", base .. "dn:" .. name, ARGV, first + 2, last)
  end
end

-- A child may have ended meanwhile: its parent then gets what BullMQ would have given it.
-- Returns `pending`, `ended`, or `release` if the parent goes on without its other children.
local function await(job, child)
  local fields = {"finishedOn", "returnvalue", "failedReason", "parent"}
  local live = may("EXISTS", child) and redis.pcall("HMGET", child, unpack(fields)) or {}
  if live[1] and live[2] then
    write("HSET", job .. ":processed", child, live[2])
    return "ended"
  end
  local is_json, policy = pcall(cjson.decode, live[1] and live[4] or "")
  if not is_json or type(policy) ~= "table" then policy = {} end
  if policy.fpof == true and (release == 0 or release > 4) and tonumber(live[1]) then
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
  return "pending"
end

-- Writes the keys of a job, and returns whether it is a parent that has nothing left to wait for.
local function write_keys(id, keys)
  local job, outcomes = base .. id, nil
  for _, key in ipairs(keys) do  -- remnants of the job would double its log
    if key.name ~= "" and parts[key.name] then write("DEL", job .. key.name) end
  end
  for _, key in ipairs(keys) do
    if key.name == "deduplication" then
      deduplicate(id, key.first, key.last)
    elseif key.name == ":dependencies" then
      outcomes = {}
      for at = key.first, key.last do outcomes[await(job, ARGV[at])] = true end
    elseif key.name == ":unsuccessful" then
      for at = key.first, key.last, 2 do write("ZADD", job .. key.name, ARGV[at + 1], ARGV[at]) end
    else
      write_all(parts[key.name][2], job .. key.name, ARGV, key.first, key.last)
    end
  end
  return outcomes and (outcomes.release or not outcomes.pending)
end

-- Returns the keys of the next job in ARGV, and whether something else has the name of one.
local function take_keys(id)
  local keys, is_blocked = {}, false
  for index = 1, tonumber(take()) do
    local name, size = take(), tonumber(take())
    keys[index] = {name = name, first = cursor + 1, last = cursor + size}
    cursor = cursor + size
    if name ~= "" and parts[name] then
      local key = base .. id .. name
      local kind = call("TYPE", key).ok
      is_blocked = is_blocked or kind ~= "none" and kind ~= parts[name][1]
        or kind == "hash" and call("HEXISTS", key, "opts") == 1
    end
  end
  return keys, is_blocked
end

local waiting, marks, scored = {}, {}, {}
local function place_job(id, part, place, priority)
  if part == "wait" then
    waiting[#waiting + 1] = {id = id, ahead = place}
    if priority > 0 and (is_bull or release == 3) then write("ZADD", base .. "priority", priority, id) end
  elseif part ~= "" then
    scored[part] = scored[part] or call("ZCARD", base .. part) and {}  -- fails on another type
    table.insert(scored[part], place)
    table.insert(scored[part], id)
  end
end

-- Rewrites the end of the list, with each job behind the one ahead of it. If that is gone, it is next.
local function insert_near_tail()
  local behind, tail, merged = {}, {}, {}
  for _, job in ipairs(waiting) do
    behind[job.ahead] = behind[job.ahead] or {}
    table.insert(behind[job.ahead], job.id)
    if job.ahead ~= "" and #tail == 0 then tail = call("LRANGE", list, -TAIL_WINDOW, -1) end
  end
  local rewritten = 0
  for _, id in ipairs(tail) do
    for _, follower in ipairs(behind[id] or {}) do merged[#merged + 1] = follower end
    behind[id] = nil
    if #merged > 0 then merged[#merged + 1], rewritten = id, rewritten + 1 end
  end
  for _, job in ipairs(waiting) do
    if behind[job.ahead] then merged[#merged + 1] = job.id end
  end
  if rewritten > 0 then write("LTRIM", list, 0, -rewritten - 1) end
  write_all("RPUSH", list, merged)
end

local function enqueue()
  if action == "tail" then return insert_near_tail() end
  for _, job in ipairs(waiting) do
    if action == "head" then
      write("LPUSH", list, job.id)
    elseif call("LPOS", list, job.ahead) then
      write("LINSERT", list, "BEFORE", job.ahead, job.id)
    else
      write("RPUSH", list, job.id)
    end
  end
end

if action == "check" then  -- fails before the first write, if a state is a key of another program
  for _, part in ipairs({"completed", "failed", "delayed", "waiting-children"}) do
    call("ZCARD", base .. part)
  end
end

local verdicts = {list}
while cursor < #ARGV do
  local id, timestamp, name, mark, file = take(), take(), take(), take(), take()
  local verdict, token = judge(id, timestamp, name, mark, file)
  if action ~= "check" then
    local part, place, priority = take(), take(), tonumber(take())
    local keys, is_blocked = take_keys(id)
    if verdict == "back" and is_blocked then verdict = "conflict" end
    if verdict == "back" and write_keys(id, keys) and part == "waiting-children" then
      part, place = "wait", ""
      if priority > 0 and not is_bull and release ~= 3 then
        part, place = "prioritized", string.format("%d", priority * 0x100000000)
      end
    end
    if verdict == "back" or verdict == "staged" then
      taken[id], verdict = true, "back"
      if token then write("DEL", merged_list(token)) end  -- or two restores could both place it
      if mark ~= "" then
        table.insert(marks, mark)
        table.insert(marks, action == "stage" and "staged" or "restored")
      end
      if action ~= "stage" then place_job(id, part, place, priority) end
    elseif verdict == "present" and part == "waiting-children" and mark ~= "" then
      -- Its children are put back once, so a later restore must not bring it back without them.
      table.insert(marks, mark)
      table.insert(marks, "restored")
    end
  end
  verdicts[#verdicts + 1] = verdict
end

if action == "stage" then  -- refuse now what would leave the staged jobs outside the list
  local new = merged_list("")
  local failure = missing_rights({
    {"RPUSH", new, ""}, {"LPUSH", new, ""}, {"RENAME", new, list}, {"PERSIST", list},
    {"LINSERT", list, "BEFORE", "", ""}, {"LTRIM", list, 0, -1}, {"DEL", new},
  })
  if failure then return redis.error_reply(failure) end
end
if #marks > 0 then
  remember(marks[1], marks[2])
  write_all("HSET", history, marks, 3)
end
for part, entries in pairs(scored) do write_all("ZADD", base .. part, entries) end
if #waiting > 0 then enqueue() end
if is_open and (#waiting > 0 or scored.prioritized or scored.delayed) then
  wake(#waiting == 0 and length == 0 and scored.prioritized)
end
return finish(verdicts)
