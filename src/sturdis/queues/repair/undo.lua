-- Undoes fixes of one action, unless the job has run or its id has been used since. A fix may have been
-- applied partially or not at all, so each undo checks the current state.
-- ARGV, after the action, for each fix: its name, its stamp, the time of the repair, and three
-- length-prefixed lists: the details, the entries (state, score), and the keys (suffix, type, expiry,
-- and a length-prefixed list of values).
-- Returns the result of `each_case`: whether anything was written, and whether the fix is fully undone.
local function take_list()
  local list = {}
  for index = 1, tonumber(take()) do list[index] = take() end
  return list
end

local function take_fix()
  local fix = {name = take(), stamp = take(), at = take(), entries = {}, keys = {}}
  fix.details = take_list()
  for index = 1, tonumber(take()) do fix.entries[index] = {part = take(), score = take()} end
  for index = 1, tonumber(take()) do
    local key = {name = base .. take(), kind = take(), expires = take()}
    key.values = take_list()
    fix.keys[index] = key
  end
  return fix
end

-- Adds the members that a hash, set or sorted set lacks. Returns whether the others have their values.
local function merge(key, exists)
  local values, missing, is_same = key.values, {}, true
  local read = ({hash = "HGET", set = "SISMEMBER", zset = "ZSCORE"})[key.kind]
  for at = 1, #values, key.kind == "set" and 1 or 2 do
    local found = exists and call(read, key.name, values[at])
    if found and found ~= 0 then
      is_same = is_same and (key.kind ~= "hash" or found == values[at + 1])
    else
      if key.kind == "zset" then missing[#missing + 1] = values[at + 1] end
      missing[#missing + 1] = values[at]
      if key.kind == "hash" then missing[#missing + 1] = values[at + 1] end
    end
  end
  write_all(({hash = "HSET", set = "SADD", zset = "ZADD"})[key.kind], key.name, missing)
  return is_same
end

-- Completes a log that is back in part, or puts it before the lines that were written since.
local function merge_log(key)
  local present, older = call("LRANGE", key.name, 0, #key.values - 1), {}
  for at, line in ipairs(present) do
    if line ~= key.values[at] then
      for index = #key.values, 1, -1 do older[#older + 1] = key.values[index] end
      return write_all("LPUSH", key.name, older)
    end
  end
  write_all("RPUSH", key.name, key.values, #present + 1)
end

-- Restores a key's missing content without overwriting. Returns whether it then has all saved content.
local function put_key(key)
  local kind, is_complete, first = call("TYPE", key.name).ok, true, #writes + 1
  if kind ~= "none" and kind ~= key.kind then return false end
  if key.kind == "string" then
    if kind == "string" then return call("GET", key.name) == key.values[1] end
    write("SET", key.name, key.values[1])
  elseif key.kind == "list" then
    merge_log(key)
  else
    is_complete = merge(key, kind ~= "none")
  end
  if kind == "none" then writes[first].undo = {"DEL", key.name} end
  if key.expires ~= "" and is_complete and call("PTTL", key.name) < 0 then write("PEXPIREAT", key.name, key.expires) end
  return is_complete
end

-- Adds the missing keys and entries, and returns whether all of them are then present.
local function put_back(fix)
  local is_complete, present = true, {}
  for _, key in ipairs(fix.keys) do is_complete = put_key(key) and is_complete end
  for _, entry in ipairs(fix.entries) do
    local state = base .. entry.part
    if entry.score ~= "" then
      if not call("ZSCORE", state, fix.name) then write("ZADD", state, entry.score, fix.name) end
    else
      if entry.part ~= "active" then state = waiting_list() end
      present[state] = (present[state] or #call("LPOS", state, fix.name, "COUNT", 0)) - 1
      if present[state] < 0 then write("RPUSH", state, fix.name) end
    end
  end
  return is_complete
end

-- Returns `repaired` if the repair has touched a job that no worker has started since, `untouched` if
-- it has not or that is undone, and nothing if the job may have run or is gone. `stamp` is optional.
local function progress_since(id, at, stamp)
  local job = base .. id
  local live = call("HMGET", job, "timestamp", "repairedOn", "processedOn", "finishedOn", "atm", "attemptsMade")
  local added, repaired, started, finished = unpack(live)
  if not added then return end
  if repaired ~= at then return "untouched" end
  if (tonumber(started) or 0) >= tonumber(at) or finished and finished ~= at then return end
  -- A retry deletes `processedOn`, so only an unchanged count of attempts rules out a run.
  local attempts = tonumber(live[5] or live[6]) or 0
  if not started and (attempts > 0 or call("HEXISTS", job, "stacktrace") == 1) then
    local is_unchanged = stamp and stamp_of(job):match(".*|") == stamp:match(".*|")
    if attempts == 0 or not is_unchanged then return end
  end
  if not call("LPOS", base .. "active", id) then return "repaired" end
end

-- Takes a job out of the state that the repair put it in, unless that is `kept`.
local function take_out(id, kept)
  local is_found = false
  for _, part in ipairs(SORTED_STATES) do
    local score = part ~= "completed" and call("ZSCORE", base .. part, id)
    if score and part ~= kept then
      write("ZREM", base .. part, id)
      undo_by("ZADD", base .. part, score, id)
    end
    is_found = is_found or score
  end
  local list = waiting_list()
  if (kept or not is_found) and call("LPOS", list, id) then
    write("LREM", list, 1, id)
    undo_by("LPUSH", list, id)
    unindex({id})
  end
end

-- Each function returns whether its writes fully undo the fix.
local undo = {forget = put_back}

function undo.drop(fix)
  local live = stamp_of(base .. fix.name)
  return live and (live == fix.stamp or not live:find("[^|]")) and put_back(fix)
end
undo.unlist = undo.drop

function undo.single(fix) return stamp_of(base .. fix.name) == fix.stamp and put_back(fix) end

-- Details: the job's delay, which changes if the job is promoted or postponed.
function undo.requeue(fix)
  local progress = progress_since(fix.name, fix.at, fix.stamp)
  if progress == "repaired" then
    if fix.details[1] and call("HGET", base .. fix.name, "delay") ~= fix.details[1] then return end
    local field = requeue_mark(fix.name)
    local value = call("HGET", history, field)
    if value then
      write("HDEL", history, field)
      undo_by("HSET", history, field, value)
    end
    take_out(fix.name)
    write("HDEL", base .. fix.name, "repairedOn")
  end
  return progress
end

function undo.unschedule(fix)
  local due = call("ZSCORE", base .. "repeat", fix.name)
  return (not due or tonumber(due) == tonumber(fix.stamp)) and put_back(fix)
end

function undo.relist(fix)
  if stamp_of(base .. fix.name) ~= fix.stamp then return end
  if call("ZSCORE", base .. "failed", fix.name) then write("ZREM", base .. "failed", fix.name) end
  return true
end

local function wait_again(fix)
  if not call("ZSCORE", base .. "waiting-children", fix.name) then
    write("ZADD", base .. "waiting-children", fix.entries[1].score, fix.name)
    undo_by("ZREM", base .. "waiting-children", fix.name)
  end
  take_out(fix.name, "waiting-children")
end

-- Returns whether a child has completed or been removed since the repair. Its parent cannot wait for it again.
local function has_completed_since(fix, child)
  local parent = base .. fix.name
  local live = redis.pcall("HMGET", child, "parentKey", "finishedOn", "returnvalue")
  if live[1] == parent then return live[3] and (tonumber(live[2]) or 0) > tonumber(fix.at) end
  -- The parent only has an outcome if the child existed at the repair.
  local outcomes = call("HEXISTS", parent .. ":processed", child) + call("HEXISTS", parent .. ":failed", child)
  return action == "release" and outcomes > 0
end

-- Details: the children that the parent no longer waits for.
function undo.release(fix)
  local parent = base .. fix.name
  if call("HGET", parent, "timestamp") ~= fix.stamp then return end
  local is_repaired = progress_since(fix.name, fix.at) == "repaired"
  if not (is_repaired or call("ZSCORE", base .. "waiting-children", fix.name)) then return end
  local children = {}
  for _, child in ipairs(fix.details) do
    if not has_completed_since(fix, child) then table.insert(children, child) end
  end
  if #children == 0 and #fix.details > 0 then return end
  for _, child in ipairs(children) do
    if call("SISMEMBER", parent .. ":dependencies", child) == 0 then
      write("SADD", parent .. ":dependencies", child)
      undo_by("SREM", parent .. ":dependencies", child)
    end
  end
  if is_repaired then wait_again(fix) end
  for _, child in ipairs(children) do
    for _, ended in ipairs({parent .. ":processed", parent .. ":failed"}) do
      local result = call("HGET", ended, child)
      if result then
        write("HDEL", ended, child)
        undo_by("HSET", ended, child, result)
      end
    end
  end
  if is_repaired then write("HDEL", parent, "repairedOn") end
  return #children == #fix.details
end
undo.collect = undo.release

function undo.fail(fix)
  local progress = progress_since(fix.name, fix.at)
  if progress ~= "repaired" then return progress end
  if call("HGET", base .. fix.name, "finishedOn") ~= fix.at then return end  -- it was retried
  local is_complete = true
  for _, key in ipairs(fix.keys) do is_complete = put_key(key) and is_complete end
  wait_again(fix)
  write("HDEL", base .. fix.name, "repairedOn", "failedReason", "finishedOn")
  return is_complete
end

-- Details: the id of the job that was added.
function undo.restart(fix)
  local id, due = fix.details[1], call("ZSCORE", base .. "repeat", fix.name)
  if progress_since(id, fix.at) ~= "repaired" then
    return tonumber(due) == tonumber(fix.stamp) and call("EXISTS", base .. id) == 0
  end
  if due == id:match("%d+$") then
    write("ZADD", base .. "repeat", fix.stamp, fix.name)
    undo_by("ZADD", base .. "repeat", due, fix.name)
  end
  take_out(id)
  write("DEL", base .. id)
  return true
end

-- Details: the job's original key prefix, and its timestamp.
function undo.move(fix)
  local from, to = base .. fix.name, fix.details[1] .. fix.name
  local is_back = call("HGET", to, "timestamp") == fix.details[2]
  local is_moved = call("HGET", from, "timestamp") == fix.details[2]
  if is_moved and call("EXISTS", to, from .. ":lock") == 0 then
    write("RENAME", from, to)
    local refusal = commit_case()  -- `put_key` reads what is there
    if refusal then error(refusal, 0) end
  elseif not is_back or call("HEXISTS", from, "timestamp") == 1 then
    return
  end
  for _, part in ipairs(parts_of(from)) do write("RENAMENX", from .. part, to .. part) end
  return put_back(fix), is_moved
end

return each_case(function() return cursor < #ARGV end, function()
  local is_complete, has_committed = undo[action](take_fix())
  return #writes > 0 or has_committed, is_complete and 1 or 0
end)
