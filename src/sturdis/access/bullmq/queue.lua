-- What the scripts that change a queue begin with. They read first and collect what they write, which
-- `commit` then does as a whole: a job that has left one list and may not enter the next would be lost.
-- ARGV: the beginning of the queue's keys, the major release of BullMQ (0: not known; 2: Bull 3), then
-- what the script itself takes.
local base, release = ARGV[1], tonumber(ARGV[2])
local meta, events, marker = base .. "meta", base .. "events", base .. "marker"
local call = redis.call

local settings = call("HMGET", meta, "paused", "concurrency", "opts.maxLenEvents")
local is_bull = release == 2
local is_paused = settings[1] or is_bull and call("EXISTS", base .. "meta-paused") == 1
local is_bullmq = call("XLEN", events) > 0 or settings[3]  -- Bull 3 has neither
for _, part in ipairs({"marker", "prioritized"}) do
  call("ZCARD", base .. part)  -- fails before anything is written, if this is another program's key
end

-- Before Redis 7 only a try shows what a user may do: on a key that is gone before anyone sees it.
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
  local may_not = is_refused("EXISTS", key) or is_refused(command, spare, ...)
  call("DEL", spare)
  return not may_not
end
local may = redis.acl_check_cmd or try

local writes = {}
local function write(...) writes[#writes + 1] = {...} end

-- Returns the error that this user may not do some of these, with the rights as ACL SETUSER takes them.
local function missing_rights(commands)
  local missing, rights = {}, {}
  for _, one in ipairs(commands) do
    if not may(unpack(one)) then
      local key = one[2]
      missing["+" .. one[1]:lower()] = true
      missing["~" .. (key:sub(1, #base) == base and base .. "*" or key)] = true
    end
  end
  for right in pairs(missing) do rights[#rights + 1] = right end
  table.sort(rights)
  if #rights > 0 then return "NOPERM this user lacks " .. table.concat(rights, " ") end
end

-- Does all that was collected, or nothing if this user may not do a part of it, and returns the error then.
local function commit()
  local collected = writes
  writes = {}
  local failure = missing_rights(collected)
  if failure then return failure end
  for _, one in ipairs(collected) do call(unpack(one)) end
end

-- What became of jobs that `remove` took out before they ran, so that `restore` puts each back once: by
-- their marks, `removed` or `restored`. It also has the names of the files that they were saved in.
-- Its field `format` has the version: history.py.
local history, REMEMBERED_SECONDS = base .. "sturdis:removed", 30 * 24 * 3600
local function remember(mark, what)
  write("HSET", history, mark, what, "format", 1)
  write("EXPIRE", history, REMEMBERED_SECONDS)
end

local function tell(...)
  if is_bullmq then write("XADD", events, "MAXLEN", "~", settings[3] or 10000, "*", "event", ...) end
end

-- Returns the list that waiting jobs belong in, and whether workers may fetch from it. Until BullMQ 6
-- a paused queue has them in a list of its own; resuming it would overwrite `wait`.
local function waiting_list()
  if not is_paused then
    local most = tonumber(settings[2])
    return base .. "wait", not most or call("LLEN", base .. "active") < most
  end
  local is_old = release > 0 and release < 6 or call("TYPE", base .. "paused").ok == "list"
  return base .. (is_old and "paused" or "wait"), false
end

-- Wakes workers that wait for jobs. Those of BullMQ 4 look at a list, where jobs with a priority are not.
local function wake(is_list_empty)
  if release == 0 or release > 4 then
    write("ZADD", marker, 0, "0")
  elseif release == 4 and is_list_empty then
    write("LPUSH", base .. "wait", "0:0")
  end
end
