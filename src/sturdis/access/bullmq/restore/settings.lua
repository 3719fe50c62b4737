-- Restores a queue's settings, schedulers and other keys. Existing values are not overwritten.
-- Returns how many schedulers or keys were written; for `settings`, a `SettingsResult`.
local function raise(counter, value)
  local reached = redis.pcall("GET", base .. counter)
  local is_lower = type(reached) ~= "table" and tonumber(value) > (tonumber(reached or 0) or 0)
  if is_lower then write("SET", base .. counter, value) end
  return is_lower
end

-- Fails unless the user has all permissions that a restore needs.
if action == "permissions" then
  local key = base .. "sturdis:spare"
  local failure = check_permissions({
    {"HSET", key, "", ""}, {"HDEL", key, ""}, {"SET", key, ""}, {"SADD", key, ""}, {"ZADD", key, 0, ""}, {"ZREM", key, ""},
    {"LPUSH", key, ""}, {"RPUSH", key, ""}, {"LINSERT", key, "BEFORE", "", ""}, {"LSET", key, 0, ""},
    {"LREM", key, 1, ""}, {"RENAME", key, key}, {"EXPIRE", key, 1}, {"PEXPIRE", key, 1},
    {"PERSIST", key}, {"DEL", key},
  })
  return failure and redis.error_reply(failure) or 0
end

-- ARGV: the last id, the last priority counter, its pause (`saved`, `lost` or none), then the fields of `meta`.
if action == "settings" then
  local counter = tonumber(redis.pcall("GET", base .. "id") or 0) or 0
  local is_recreated = raise("id", take()) or call("EXISTS", base .. "id") == 0
  raise("pc", take())
  local pause = take()
  local was_paused = pause ~= "" and not is_paused
  local pauses = was_paused and (is_recreated or pause == "lost")  -- otherwise somebody has resumed it since
  while cursor < #ARGV do
    local name, value = take(), take()
    local is_wanted = pauses or name ~= "paused" and name ~= "sturdis:paused"
    if is_wanted and call("HEXISTS", meta, name) == 0 then write("HSET", meta, name, value) end
  end
  if pauses and is_bull then write("SET", base .. "meta-paused", 1) end
  if pauses and not has("pause_in_place") and call("LLEN", base .. "wait") > 0 then
    local wait, paused = base .. "wait", base .. "paused"
    if call("EXISTS", paused) == 0 then
      write("RENAMENX", wait, paused)
    else  -- a resume would overwrite `wait`. RPOPLPUSH is not among a restore's permissions.
      local ids = is_plan and {} or call("LRANGE", wait, 0, -1)
      for at = #ids, 1, -1 do
        write("LPUSH", paused, ids[at])
        write("LREM", wait, -1, ids[at])
      end
    end
  end
  return finish({#writes, pauses and 1 or 0, was_paused and not pauses and 1 or 0, counter})
end

-- ARGV for each scheduler: its ID, its next run time, and its hash as a length-prefixed list.
local function restore_scheduler()
  local id, due, size = take(), take(), tonumber(take())
  local key, first = base .. "repeat:" .. id, cursor + 1
  cursor = cursor + size
  local score, has_name = call("ZSCORE", base .. "repeat", id), false
  for at = first, cursor, 2 do has_name = has_name or ARGV[at] == "name" end
  -- If its template was deleted, BullMQ writes a counter there, and then fails to add the next job.
  local lacks_template = has_name and redis.pcall("HEXISTS", key, "name") == 0
  if score and not lacks_template then return false end
  if lacks_template or call("EXISTS", key) == 0 then write_all("HSET", key, ARGV, first, cursor) end
  if score and call("EXISTS", key .. ":" .. score) == 1 then return true end  -- it has a next job
  write("ZADD", base .. "repeat", due, id)  -- last: with this it counts as present
  return true
end

-- ARGV for each key: its suffix, type, TTL in ms or -1, and its values as a length-prefixed list.
local function restore_key()
  local key, kind, left, size = base .. take(), take(), take(), tonumber(take())
  local first = cursor + 1
  cursor = cursor + size
  if call("EXISTS", key) == 1 then return false end
  if kind == "string" and left == "-1" then
    -- Only its job deletes such a deduplication key. Without that job, it would block new jobs forever.
    local job = redis.pcall("HMGET", base .. ARGV[first], "timestamp", "finishedOn")
    if not job[1] or job[2] then return false end
  end
  if kind == "list" then write("DEL", key) end  -- in case the batch has it twice
  write_all(({string = "SET", hash = "HSET", list = "RPUSH"})[kind], key, ARGV, first, cursor)
  if left ~= "-1" then write("PEXPIRE", key, left) end
  return true
end

local restore_next, written = action == "schedulers" and restore_scheduler or restore_key, 0
while cursor < #ARGV do
  if restore_next() then written = written + 1 end
end
return finish(written)
