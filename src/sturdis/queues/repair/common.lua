-- Shared by fix.lua and undo.lua, after queue.lua.

-- Matches `JobFields.stamp` in model/bullmq/invariants.py. Returns nil if the key is not a hash.
local function stamp_of(job)
  local fields = redis.pcall("HMGET", job, "timestamp", "processedOn", "finishedOn", "ats", "atm",
    "attemptsMade", "parentKey", "gid", "repairedOn")
  if fields.err then return end
  for index = 1, #fields do fields[index] = fields[index] or "" end
  return table.concat(fields, "|")
end

-- Returns the suffixes of a job's other keys. Skips keys of the wrong type, and the hashes of other
-- jobs, of schedulers such as `payments:failed`, and of the queue's metrics.
local function parts_of(job)
  local suffixes = {}
  for suffix, kind in pairs(JOB_KEY_TYPES) do
    local key = job .. suffix
    local is_part = call("TYPE", key).ok == kind and key ~= base .. "metrics:failed"
    if is_part and kind == "hash" then
      local scheduler = key:sub(1, #base + 7) == base .. "repeat:" and key:sub(#base + 8)
      is_part = call("HEXISTS", key, "opts") == 0 and not (scheduler and call("ZSCORE", base .. "repeat", scheduler))
    end
    if is_part then suffixes[#suffixes + 1] = suffix end
  end
  return suffixes
end

-- Scripts are not rolled back, and any command can fail, for example on a full Dragonfly. So a case
-- adds before it removes, and each write has an undo command until the commit point.
local function undo_by(...) writes[#writes].undo = {...} end
local function mark_commit_point() writes[#writes].decides = true end

-- Like `commit`, but undoes the writes if one fails. Returns the error, if any.
local function commit_case()
  local collected = writes
  writes = {}
  local failure = check_permissions(collected)
  if failure then return failure end
  local undoing = {}
  for _, command in ipairs(collected) do
    local reply = redis.pcall(unpack(command))
    if type(reply) == "table" and reply.err then
      for at = #undoing, 1, -1 do redis.pcall(unpack(undoing[at])) end
      return reply.err
    end
    if command.decides then undoing = {} else undoing[#undoing + 1] = command.undo end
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
