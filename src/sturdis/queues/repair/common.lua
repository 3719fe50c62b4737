-- What fix.lua and undo.lua share, after queue.lua.
local LISTS = {"wait", "paused", "active"}
local SORTED = {"prioritized", "delayed", "waiting-children", "completed", "failed"}  -- liveliest first
local PARTS = {logs = "list", dependencies = "set", processed = "hash", failed = "hash", unsuccessful = "zset"}

-- As `JobFields.stamp` in model/bullmq/invariants.py; nil: the key is no hash.
local function stamp_of(job)
  local fields = redis.pcall("HMGET", job, "timestamp", "processedOn", "finishedOn", "ats", "atm",
    "attemptsMade", "parentKey", "gid", "repairedOn")
  if fields.err then return end
  for index = 1, #fields do fields[index] = fields[index] or "" end
  return table.concat(fields, "|")
end

-- Returns the names of a job's other keys. One of another type is somebody else's, and so is the hash
-- of another job, of a scheduler such as `payments:failed`, or of the queue's metrics.
local function parts_of(job)
  local found = {}
  for name, kind in pairs(PARTS) do
    local key = job .. ":" .. name
    local is_part = call("TYPE", key).ok == kind and key ~= base .. "metrics:failed"
    if is_part and kind == "hash" then
      local scheduler = key:sub(1, #base + 7) == base .. "repeat:" and key:sub(#base + 8)
      is_part = call("HEXISTS", key, "opts") == 0 and not (scheduler and call("ZSCORE", base .. "repeat", scheduler))
    end
    if is_part then found[#found + 1] = ":" .. name end
  end
  return found
end

-- A script is not rolled back, and a server may refuse any command, as Dragonfly does when it is full. So
-- a case adds before it removes, and its writes say how to take them back, up to one that `decides` it.
local function undo_by(...) writes[#writes].undo = {...} end
local function decides() writes[#writes].decides = true end

-- Does what was collected, as `commit`. Returns the error, if any.
local function commit_case()
  local collected = writes
  writes = {}
  local failure = missing_rights(collected)
  if failure then return failure end
  local undoing = {}
  for _, one in ipairs(collected) do
    local reply = redis.pcall(unpack(one))
    if type(reply) == "table" and reply.err then
      for at = #undoing, 1, -1 do redis.pcall(unpack(undoing[at])) end
      return reply.err
    end
    if one.decides then undoing = {} else undoing[#undoing + 1] = one.undo end
  end
end

-- Runs `apply` for each case, and commits each before the next is read. Returns 1 or 0 for each case
-- that was tried, followed by the second result of `apply` if it has one; then the error that ended it
-- early, if any.
local function each_case(has_more, apply)
  local outcomes = {}
  local _, failure = pcall(function()
    while has_more() do
      local is_applied, more = apply()
      if not is_applied then writes = {} end
      local refusal = commit_case()
      if refusal then return refusal end
      outcomes[#outcomes + 1] = is_applied and 1 or 0
      outcomes[#outcomes + 1] = more
    end
  end)
  return {outcomes, type(failure) == "table" and failure.err or failure}
end
