-- Shared by the restore scripts, after queue.lua. ARGV[3] is the action. With the prefix `plan`,
-- the script is a dry run.
local action, cursor = ARGV[3]:gsub("^plan ", ""), 3
local is_plan = action ~= ARGV[3] or action == "check"
local function take()
  cursor = cursor + 1
  return ARGV[cursor]
end

-- Changes nothing, but is refused if memory is full. Before Redis 7, `commit` would write nevertheless.
if not is_plan then
  local reply = redis.pcall("ZADD", marker, "XX", 0, "")
  if type(reply) == "table" and reply.err and reply.err:find("OOM", 1, true) then return reply end
end

-- Splits a long command, since `unpack` has a limit. The step is even, so pairs stay together.
local function write_all(command, key, values, first, last)
  for start = first or 1, last or #values, 1000 do
    write(command, key, unpack(values, start, math.min(start + 999, last or #values)))
  end
end

local function finish(reply)
  local failure = not is_plan and commit()
  return failure and redis.error_reply(failure) or reply
end

-- If only a job's hash is deleted, its id stays in the queue. BullMQ then creates a stub: a new hash
-- that records the job's progress, but has none of its content.
local function is_stub(id)
  local live = redis.pcall("HMGET", base .. id, "timestamp", "name", "data", "opts",
    "processedOn", "delay", "defa", "stc", "stalledCounter", "stacktrace", "progress")
  if live.err or live[1] or live[2] or live[3] or live[4] then return false end
  return (live[5] or live[6] or live[7] or live[8] or live[9] or live[10] or live[11]) ~= false
end

-- A parent whose set of children was deleted is never released, since no child finds itself in it.
local function is_childless(prefix, id)
  return call("ZSCORE", prefix .. "waiting-children", id) and call("EXISTS", prefix .. id .. ":dependencies") == 0
end

-- In the history, a job that would run is `restored`, or on its way deep into the wait list: `staged`
-- (it has its hash), then `merging TOKEN` (it is in the new list of merge.lua). That list
-- replaces the old one in the same step that records TOKEN, which restores all its jobs at once.
local function merged_list(token) return base .. "sturdis:merge:" .. token end
local function progress_of(mark)
  local seen = mark ~= "" and call("HGET", history, mark)
  local token = seen and seen:match("^merging (.*)")
  if not token then return seen end
  if call("HEXISTS", history, token) == 1 then return "restored" end
  return "staged", token
end
