#!lua flags=no-writes
-- Reads the statistics of BullMQ and Bull queues. queues.py parses the result.
-- ARGV: Unix time in ms, the time after which a finished job counts as recent, then the key prefixes.
-- Returns one line per queue: empty if it is not a queue, ? if the user may not read it, and ! if it
-- is in a different cluster slot than the previous queues, or its slot is unavailable.
local now, recent = tonumber(ARGV[1]), ARGV[2]
local lists = {"active", "wait", "paused"}
local sorted = {"completed", "delayed", "failed", "prioritized", "waiting-children"}
local refused, is_elsewhere

local function query(...)
  local reply = redis.pcall(...)
  if type(reply) == "table" and reply.err then  -- a key of another type, or the ACL forbids it
    -- Redis 6 and 7.0 use the second message.
    refused = refused or reply.err:find("permission") or reply.err:find("The user executing")
    for _, sign in ipairs({"same slot", "non local key", "rehashing", "cluster is down", "not served"}) do
      is_elsewhere = is_elsewhere or reply.err:find(sign)
    end
    return nil
  end
  return reply
end

local function is_job(key, id)
  local fields = id and query("HMGET", key .. id, "opts", "timestamp")
  return fields and fields[1] and fields[2]
end

local function has_job(key, counts)
  for part, count in pairs(counts) do
    if count and count > 0 then
      local read = (part == "active" or part == "wait" or part == "paused") and "LRANGE" or "ZRANGE"
      if is_job(key, query(read, key .. part, 0, 0)[1]) then return true end
    end
  end
  return false
end

-- Bull writes no settings: model/bullmq/queues.py.
local function is_idle_bull(key)
  return (query("EXISTS", key .. "meta-paused", key .. "stalled-check") or 0) > 0
    or key:find("^bull:[^:]+:$") and (query("GET", key .. "id") or ""):find("^[1-9]%d*$")
end

-- Returns the next job in a list, skipping the 0:… markers that wake BullMQ 3 to 5 workers.
-- In Bull a job may have such an id.
local function next_job(key, part, counts)
  if not counts[part] or counts[part] == 0 then return nil end
  local ends, job = query("LRANGE", key .. part, -2, -1), nil
  for _, id in ipairs(ends) do
    if id:sub(1, 2) == "0:" and not is_job(key, id) then counts[part] = counts[part] - 1 else job = id end
  end
  return job
end

local function read_stats(key)
  local counts = {}
  refused, is_elsewhere = false, false
  for _, part in ipairs(lists) do counts[part] = query("LLEN", key .. part) or false end
  for _, part in ipairs(sorted) do counts[part] = query("ZCARD", key .. part) or false end
  local meta = query("HMGET", key .. "meta", "version", "opts.maxLenEvents", "paused") or {}
  if is_elsewhere then return "!" end
  if refused then return "?" end
  local has_settings = meta[2] or meta[1] and meta[1]:sub(1, 6) == "bullmq"
  if not has_settings and not has_job(key, counts) and not is_idle_bull(key) then
    return ""
  end
  local function since(part, score)
    if not counts[part] or counts[part] == 0 then return 0 end
    return query("ZCOUNT", key .. part, score, "+inf") or 0
  end
  local job, held = next_job(key, "wait", counts), next_job(key, "paused", counts)
  job = job or held
  if not job and counts.prioritized and counts.prioritized > 0 then
    job = query("ZRANGE", key .. "prioritized", 0, 0)[1]
  end
  local added = job and query("HGET", key .. job, "timestamp")
  local due = 0
  if counts.delayed and counts.delayed > 0 then
    due = query("ZCOUNT", key .. "delayed", "-inf", string.format("%.0f", now * 4096 - 1)) or 0
  end
  local events, counter = query("XLEN", key .. "events") or 0, query("GET", key .. "id")
  -- Bull before 3.18 leaves the field in `meta` when it resumes.
  local is_bull = counter and events == 0 and not has_settings
  local paused = meta[3] and not is_bull
    or ((counts.paused ~= 0 or not meta[2]) and query("EXISTS", key .. "meta-paused") == 1)
  local line = {
    paused and 1 or 0, events, due, added or 0,
    since("failed", recent), since("completed", recent), counter or 0,
    query("ZCOUNT", key .. "repeat", "-inf", ARGV[1]) or 0,
  }
  for _, part in ipairs(lists) do line[#line + 1] = counts[part] or "-" end
  for _, part in ipairs(sorted) do line[#line + 1] = counts[part] or "-" end
  return table.concat(line, " ")
end

local lines = {}
for index = 3, #ARGV do lines[index - 2] = read_stats(ARGV[index]) end
return lines
