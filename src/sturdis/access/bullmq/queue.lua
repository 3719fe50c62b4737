-- Shared by all scripts that change a queue. They read first and buffer their writes, which `commit`
-- then applies together. Otherwise a job could leave one list, fail to enter the next, and be lost.
-- scripts.py prepends LIST_STATES, SORTED_STATES, JOB_KEY_TYPES and FIRST_RELEASES, from model/bullmq.
-- ARGV: the queue's key prefix, the BullMQ major version (0 if unknown, 2 for Bull 3), and then the
-- script's own arguments.
local base, version = ARGV[1], tonumber(ARGV[2])
local meta, events, marker = base .. "meta", base .. "events", base .. "marker"
local call = redis.call

local settings = call("HMGET", meta, "paused", "concurrency", "opts.maxLenEvents", "version")
local is_bull = version == 2
local is_paused = settings[1]
if is_bull then  -- before 3.18, Bull leaves the field in `meta` when it resumes
  is_paused = call("EXISTS", base .. "meta-paused") == 1
end
local is_bullmq = call("XLEN", events) > 0 or settings[3]  -- Bull 3 has neither
for _, part in ipairs({"marker", "prioritized"}) do
  call("ZCARD", base .. part)  -- fails before anything is written, if this is another program's key
end

-- The release that the queue records, such as 5058002 for 5.58.2.
local major, minor, patch = (settings[4] or ""):match("^bullmq:(%d+)%.(%d+)%.(%d+)")
local recorded = tonumber(major) == version and major * 1000000 + minor * 1000 + patch

-- Returns whether the queue's library has a behavior. BullMQ 5 only records its release since 5.21.
local function has(behavior)
  local assumed = (version == 0 or version > 5) and math.huge or version * 1000000
  return (recorded or assumed) >= FIRST_RELEASES[behavior]
end

local function read_options(job)
  local is_json, options = pcall(cjson.decode, redis.pcall("HGET", job, "opts"))
  return is_json and type(options) == "table" and options or {}
end

-- These two match model/bullmq/identity.py.
local function has_generated_id(id, options)
  local is_custom = options.jobId and options.jobId ~= "" and options.jobId ~= cjson.null
  return id:find("^[1-9]%d*$") and not is_custom
end

-- Returns the time of the run that a scheduler created a job for, and that scheduler if it is recorded.
local function find_scheduled_run(id)
  local due = id:match("^repeat:.*:(%d+)$")
  if not due then return end
  local scheduler = call("HGET", base .. id, "rjk")
  if scheduler or type(read_options(base .. id)["repeat"]) == "table" then return due, scheduler end
end

-- Before Redis 7, permissions can only be checked by running the command, here on a temporary key.
local function try(command, key, ...)
  local spare = base .. "sturdis:spare"
  local function is_refused(...)
    local reply = redis.pcall(...)
    return type(reply) == "table" and reply.err and reply.err:find("The user executing", 1, true)
  end
  if is_refused("DEL", spare) then error("NOPERM this user lacks +del ~" .. base .. "*") end
  if command == "DEL" then return not is_refused("EXISTS", key, ...) end  -- all are keys
  if command == "UNLINK" then  -- trying it with its other keys would delete them
    return not (is_refused("EXISTS", key, ...) or is_refused("UNLINK", spare))
  end
  local is_denied = is_refused("EXISTS", key) or is_refused(command, spare, ...)
  call("DEL", spare)
  return not is_denied
end
local is_allowed = redis.acl_check_cmd or try

local writes = {}
local function write(...) writes[#writes + 1] = {...} end

-- Returns an error that lists the missing permissions in ACL SETUSER syntax, or nil.
local function check_permissions(commands)
  local missing, permissions = {}, {}
  for _, command in ipairs(commands) do
    if not is_allowed(unpack(command)) then
      local key = command[2]
      missing["+" .. command[1]:lower()] = true
      missing["~" .. (key:sub(1, #base) == base and base .. "*" or key)] = true
    end
  end
  for permission in pairs(missing) do permissions[#permissions + 1] = permission end
  table.sort(permissions)
  if #permissions > 0 then return "NOPERM this user lacks " .. table.concat(permissions, " ") end
end

-- Applies the buffered writes. If any of them is not permitted, applies none and returns the error.
local function commit()
  local collected = writes
  writes = {}
  local failure = check_permissions(collected)
  if failure then return failure end
  for _, command in ipairs(collected) do call(unpack(command)) end
end

-- The history hash lets `restore` restore each removed job only once. It maps the marks of jobs that
-- were removed before they ran to `removed` or `restored`, and lists their export files.
-- Its `format` field holds the version; see history.py.
local history, HISTORY_TTL_SECONDS = base .. "sturdis:removed", 30 * 24 * 3600
local function remember(mark, what)
  write("HSET", history, mark, what, "format", 1)
  write("EXPIRE", history, HISTORY_TTL_SECONDS)
end

-- This field has the time at which a repair requeued an orphan, which a restore must then not repeat.
-- Unless the job waits for children, a space and its due time follow, which is 0 if it was not delayed.
local function requeue_mark(id)
  return "requeued " .. id .. " " .. (call("HGET", base .. id, "timestamp") or "")
end

local function emit_event(...)
  if is_bullmq then write("XADD", events, "MAXLEN", "~", settings[3] or 10000, "*", "event", ...) end
end

-- Returns the list for waiting jobs, and whether workers may fetch from it. Before BullMQ 6, a paused
-- queue keeps them in a separate list, which overwrites `wait` when the queue is resumed.
local function waiting_list()
  if not is_paused then
    local concurrency = tonumber(settings[2])
    return base .. "wait", not concurrency or call("LLEN", base .. "active") < concurrency
  end
  local is_old = not has("pause_in_place") or call("TYPE", base .. "paused").ok == "list"
    or version == 0 and call("EXISTS", base .. "wait") == 0  -- every version resumes from `paused`
  return base .. (is_old and "paused" or "wait"), false
end

-- Wakes idle workers. BullMQ 4 workers block on the wait list, which has no prioritized jobs.
local function wake(is_list_empty)
  if has("marker_key") then
    write("ZADD", marker, 0, "0")
  elseif has("prioritized_set") and is_list_empty then
    write("LPUSH", base .. "wait", "0:0")
  end
end

-- Searches a list that ends with the jobs that have a priority, in their order.
local function count_jobs_ahead(list, priority)
  local low, high = 0, call("LLEN", list)
  while low < high do
    local middle = math.floor((low + high) / 2)
    local other = tonumber(call("ZSCORE", base .. "priority", call("LINDEX", list, -middle - 1)))
    if other and other <= priority then low = middle + 1 else high = middle end
  end
  return low
end

-- Makes a job waiting, and returns whether it is in the list. `undo_by` gets the reverse of each write.
local function push_job(list, id, priority, push, undo_by, is_orphan)
  if priority == 0 then
    write(push, list, id)
    undo_by("LREM", list, push == "LPUSH" and 1 or -1, id)
    return true
  end
  if has("prioritized_set") then
    local count = (tonumber(call("GET", base .. "pc")) or 0) + 1
    write("INCR", base .. "pc")
    write("ZADD", base .. "prioritized", string.format("%.0f", priority * 0x100000000 + count % 0x100000000), id)
    undo_by("ZREM", base .. "prioritized", id)
    return false
  end
  local priorities = base .. "priority"
  local ahead = call("ZCOUNT", priorities, 0, priority)
  if call("ZSCORE", priorities, id) then
    -- Other orphaned jobs have kept their entries too, so Bull's own count would be too high.
    ahead = is_orphan and count_jobs_ahead(list, priority) or ahead - 1
  else
    write("ZADD", priorities, priority, id)
    undo_by("ZREM", priorities, id)
  end
  local before = call("LINDEX", list, call("LLEN", list) - ahead)
  if before then write("LINSERT", list, "BEFORE", before, id) else write("RPUSH", list, id) end
  undo_by("LREM", list, 1, id)
  return true
end

-- Removes jobs from the indexes of Bull and BullMQ 3. Bull delays a new job for each rate-limited ID.
local function unindex(ids)
  if call("TYPE", base .. "priority").ok == "zset" then write("ZREM", base .. "priority", unpack(ids)) end
  local index = base .. "limiter:index"
  if call("TYPE", index).ok ~= "hash" then return end
  for position, limited in ipairs(call("HMGET", index, unpack(ids))) do
    if limited then write("SREM", limited, ids[position]) end
  end
  write("HDEL", index, unpack(ids))
end
