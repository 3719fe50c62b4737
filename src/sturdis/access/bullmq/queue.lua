-- Shared by all scripts that change a queue. They read first and buffer their writes, which `commit`
-- then applies together. Otherwise a job could leave one list, fail to enter the next, and be lost.
-- scripts.py prepends LIST_STATES, SORTED_STATES and JOB_KEY_TYPES, from model/bullmq/keys.py.
-- ARGV: the queue's key prefix, the BullMQ major version (0 if unknown, 2 for Bull 3), and then the
-- script's own arguments.
local base, version = ARGV[1], tonumber(ARGV[2])
local meta, events, marker = base .. "meta", base .. "events", base .. "marker"
local call = redis.call

local settings = call("HMGET", meta, "paused", "concurrency", "opts.maxLenEvents")
local is_bull = version == 2
local is_paused = settings[1] or is_bull and call("EXISTS", base .. "meta-paused") == 1
local is_bullmq = call("XLEN", events) > 0 or settings[3]  -- Bull 3 has neither
for _, part in ipairs({"marker", "prioritized"}) do
  call("ZCARD", base .. part)  -- fails before anything is written, if this is another program's key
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
  local is_old = version > 0 and version < 6 or call("TYPE", base .. "paused").ok == "list"
  return base .. (is_old and "paused" or "wait"), false
end

-- Wakes idle workers. BullMQ 4 workers block on the wait list, which has no prioritized jobs.
local function wake(is_list_empty)
  if version == 0 or version > 4 then
    write("ZADD", marker, 0, "0")
  elseif version == 4 and is_list_empty then
    write("LPUSH", base .. "wait", "0:0")
  end
end
