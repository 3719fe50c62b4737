-- Clears what a deletion left of some jobs, so that queues/restore.lua can put them back.
-- ARGV: the queue's key prefix; then for each job: the action, its id, and four values of the action.
-- Returns for each job 1 if something was changed, -1 if its parent has gone on without it, else 0.
local call, base = redis.call, ARGV[1]
local SORTED = {"completed", "failed", "delayed", "prioritized", "waiting-children"}
local actions = {}

-- The job's hash was deleted, but a list still names it: it would be there twice.
function actions.unlist(id, list)
  if call("EXISTS", base .. id) == 1 then return 0 end
  return call("LREM", base .. list, -1, id)
end

-- The job's state was deleted, but not its hash. One that has not finished is staged for restore.lua.
function actions.adopt(id, identity, mark, state, score)
  local live = call("HMGET", base .. id, "timestamp", "processedOn")
  if (live[1] or "") .. "@" .. (live[2] or "") ~= identity then return 0 end
  for _, part in ipairs(SORTED) do
    if call("ZSCORE", base .. part, id) then return 0 end
  end
  if mark == "" then return call("ZADD", base .. state, score, id) end
  call("HSETNX", base .. "sturdis:removed", "format", 1)
  return call("HSETNX", base .. "sturdis:removed", mark, "staged")
end

-- BullMQ takes a deleted child from its parent, and lets the parent run once it has none left.
function actions.link(id, parent, parent_base)
  local live = call("HMGET", parent, "timestamp", "finishedOn")
  local dependencies, parent_id = parent .. ":dependencies", parent:sub(#parent_base + 1)
  if not live[1] or live[2] then return -1 end
  if call("SISMEMBER", dependencies, base .. id) == 1 then return 0 end
  if not call("ZSCORE", parent_base .. "waiting-children", parent_id) then
    local is_held = call("ZREM", parent_base .. "prioritized", parent_id) == 1
      or call("ZREM", parent_base .. "delayed", parent_id) == 1
      or call("LREM", parent_base .. "wait", -1, parent_id) == 1
      or call("LREM", parent_base .. "paused", -1, parent_id) == 1
    if not is_held then return -1 end
    call("ZADD", parent_base .. "waiting-children", live[1], parent_id)
  end
  return call("SADD", dependencies, base .. id)
end

-- Changes nothing, but is refused if memory is full. After a removal the server would not refuse.
call("ZADD", base .. "delayed", "XX", 0, "")

local results = {}
for at = 2, #ARGV, 6 do
  results[#results + 1] = actions[ARGV[at]](unpack(ARGV, at + 1, at + 5))
end
return results
