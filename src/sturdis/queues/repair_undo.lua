-- Undoes fixes of one action, unless the job has run or its id has been used since.
-- ARGV, after the action: for each fix its name, its stamp and the time of the repair; the number of its
-- details, and these; the number of its entries, and for each the state and the score; the number of its
-- keys, and for each the suffix, the type, the number of strings, and these. Returns as `each_case`.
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
    local key = {name = base .. take(), kind = take()}
    key.values = take_list()
    fix.keys[index] = key
  end
  return fix
end

local function write_key(key)
  if key.kind ~= "zset" then
    local command = ({string = "SET", hash = "HSET", list = "RPUSH", set = "SADD"})[key.kind]
    return write_all(command, key.name, key.values)
  end
  for at = 1, #key.values, 2 do write("ZADD", key.name, key.values[at + 1], key.values[at]) end
end

-- Adds the keys and entries that are lacking, and returns whether there were any.
local function put_back(fix)
  for _, key in ipairs(fix.keys) do
    if call("EXISTS", key.name) == 0 then write_key(key) end
  end
  local present = {}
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
  return #writes > 0
end

-- Takes a job out of the state that the repair put it in, if no worker has started it since.
local function take_back(id, at)
  local repaired, started = unpack(call("HMGET", base .. id, "repairedOn", "processedOn"))
  if repaired ~= at or (tonumber(started) or 0) >= tonumber(at) then return false end
  for _, part in ipairs(SORTED) do
    if part ~= "completed" and call("ZSCORE", base .. part, id) then write("ZREM", base .. part, id) end
  end
  local list = waiting_list()
  if #writes == 0 and call("LPOS", list, id) then write("LREM", list, 1, id) end
  if #writes == 0 then return false end
  write("HDEL", base .. id, "repairedOn")
  return true
end

local undo = {forget = put_back}

function undo.drop(fix)
  local live = stamp_of(base .. fix.name)
  return live and (live == fix.stamp or not live:find("[^|]")) and put_back(fix)
end
undo.unlist = undo.drop

function undo.single(fix) return stamp_of(base .. fix.name) == fix.stamp and put_back(fix) end
function undo.requeue(fix) return take_back(fix.name, fix.at) end
function undo.unschedule(fix) return not call("ZSCORE", base .. "repeat", fix.name) and put_back(fix) end

function undo.relist(fix)
  if stamp_of(base .. fix.name) ~= fix.stamp or not call("ZSCORE", base .. "failed", fix.name) then return end
  write("ZREM", base .. "failed", fix.name)
  return true
end

-- Details: the children that the parent no longer waits for.
function undo.release(fix)
  local parent, waiting = base .. fix.name, base .. "waiting-children"
  if call("HGET", parent, "timestamp") ~= fix.stamp then return end
  if not call("ZSCORE", waiting, fix.name) then
    if not take_back(fix.name, fix.at) then return end
    write("ZADD", waiting, fix.entries[1].score, fix.name)
  end
  for _, child in ipairs(fix.details) do
    if call("SISMEMBER", parent .. ":dependencies", child) == 0 then
      write("SADD", parent .. ":dependencies", child)
      write("HDEL", parent .. ":processed", child)
      write("HDEL", parent .. ":failed", child)
    end
  end
  return #writes > 0
end
undo.collect = undo.release

function undo.fail(fix)
  if not call("ZSCORE", base .. "failed", fix.name) or not take_back(fix.name, fix.at) then return end
  write("HDEL", base .. fix.name, "failedReason", "finishedOn")
  return put_back(fix)
end

-- Details: the id of the job that was added.
function undo.restart(fix)
  local id = fix.details[1]
  if not take_back(id, fix.at) then return end
  write("DEL", base .. id)
  if call("ZSCORE", base .. "repeat", fix.name) == id:match("%d+$") then
    write("ZADD", base .. "repeat", fix.stamp, fix.name)
  end
  return true
end

-- Details: the beginning of the keys that the job had, and its timestamp.
function undo.move(fix)
  local from, to = base .. fix.name, fix.details[1] .. fix.name
  if call("HGET", from, "timestamp") ~= fix.details[2] or call("EXISTS", to, from .. ":lock") > 0 then return end
  write("RENAME", from, to)
  for _, part in ipairs(parts_of(from)) do write("RENAMENX", from .. part, to .. part) end
  for _, key in ipairs(fix.keys) do write_key(key) end
  return true
end

return each_case(function() return cursor < #ARGV end, function() return undo[action](take_fix()) end)
