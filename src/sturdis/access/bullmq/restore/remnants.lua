-- Repairs the side effects of a deletion on lists and parent jobs, before the jobs are restored.
-- ARGV: the action, then its arguments for each job. Searching lists is slow, so the script may stop early.
-- Returns a verdict for each job that it processed.
local MAX_COMPARISONS, comparisons = 100000, 0

local function is_listed(list, id)
  local length, index = call("LLEN", list), call("LPOS", list, id, "RANK", -1)
  comparisons = comparisons + length - (index or 0)
  return index
end

local actions = {}

-- The job's hash was deleted, but its ID is still in a list, where the restore would duplicate it.
function actions.unlist()
  local id, list = take(), base .. take()
  local is_deleted = call("EXISTS", base .. id) == 0 or is_stub(id)
  if is_deleted and is_listed(list, id) then write("LREM", list, -1, id) end
  return "done"
end

-- Takes a parent out of the state in which it waits for a worker; returns false if it is in none.
local function hold_back(prefix, id, timestamp)
  local waiting = prefix .. "waiting-children"
  if call("ZSCORE", waiting, id) then return true end
  for _, part in ipairs({"prioritized", "delayed", "wait", "paused"}) do
    local state, is_list = prefix .. part, part == "wait" or part == "paused"
    if is_list and is_listed(state, id) or not is_list and call("ZSCORE", state, id) then
      write("ZADD", waiting, timestamp, id)  -- first, since a full server refuses only this
      if is_list then write("LREM", state, -1, id) else write("ZREM", state, id) end
      return true
    end
  end
  return false
end

-- BullMQ removes a deleted child from its parent, and runs the parent once no children are left.
function actions.link()
  local child, saved, added = base .. take(), base .. take(), tonumber(take())
  local parent, prefix = take(), take()
  local dependencies, id = parent .. ":dependencies", parent:sub(#prefix + 1)
  local live = redis.pcall("HMGET", parent, "timestamp", "finishedOn")
  if live.err then return "unknown" end  -- this user may not read its queue
  if call("SISMEMBER", dependencies, child) == 1 then return "done" end
  if call("HEXISTS", parent .. ":processed", saved) + call("HEXISTS", parent .. ":failed", saved) > 0
    or call("ZSCORE", parent .. ":unsuccessful", saved) then
    return "done"  -- it has the outcome of an earlier run
  end
  local is_another = added and (tonumber(live[1]) or 0) > added and has_generated_id(id, read_options(parent))
  if not live[1] or is_another then return "gone" end
  -- A set with only the restored children would release the parent without the others.
  if is_childless(prefix, id) then return "gone" end
  if call("ZSCORE", prefix .. "failed", id) then write("SADD", dependencies, child) end  -- for its retry
  if live[2] or not hold_back(prefix, id, live[1]) then return "gone" end
  write("SADD", dependencies, child)
  if saved ~= child and call("HGET", saved, "parentKey") ~= parent then write("SREM", dependencies, saved) end
  return "done"
end

local verdicts = {}
while cursor < #ARGV and comparisons < MAX_COMPARISONS do
  verdicts[#verdicts + 1] = actions[action]()
  local failure = not is_plan and commit()
  if failure then return redis.error_reply(failure) end
end
return verdicts
