-- Adds copies of finished jobs, with the same result as Queue.add without a delay.
-- ARGV, after the arguments of queue.lua: the suffix of the hash that maps jobs to their copies; its
-- TTL; the timestamp; then eight values for each job: its reference; the copy that it had in the plan;
-- its custom ID, name, data, options, priority and deduplication ID.
-- Returns a pair for each job, `added` and its ID or `skipped` and the reason, and the error that
-- stopped the script, if any.
local marks, marks_ttl, timestamp = base .. ARGV[3], ARGV[4], ARGV[5]
local outcomes = {}

local function find_conflict(reference, planned_copy, custom_id, deduplication_id)
  if (call("HGET", marks, reference) or "") ~= planned_copy then return "replayed" end
  if custom_id ~= "" and call("EXISTS", base .. custom_id) == 1 then return "id" end
  if deduplication_id ~= "" and call("EXISTS", base .. "de:" .. deduplication_id) == 1 then
    return "deduplication"
  end
end

-- The libraries count a job with a custom ID too. After a flush, restored jobs can be above the counter.
local function take_id(custom_id)
  local count = tonumber(call("GET", base .. "id")) or 0
  repeat
    count = count + 1
    write("INCR", base .. "id")
  until custom_id ~= "" or call("EXISTS", base .. string.format("%d", count)) == 0
  return custom_id ~= "" and custom_id or string.format("%d", count)
end

local function hold_deduplication_id(job, id, name, options)
  local rule = type(options.de) == "table" and options.de or {}
  local ttl = not rule.keepLastIfActive and tonumber(rule.ttl) or 0
  write("HSET", job, "deid", name)
  write("SET", base .. "de:" .. name, id, unpack(ttl > 0 and {"PX", string.format("%d", ttl)} or {}))
end

local function add(reference, planned_copy, custom_id, name, data, encoded, priority, deduplication_id)
  local conflict = find_conflict(reference, planned_copy, custom_id, deduplication_id)
  if conflict then return {"skipped", conflict} end
  local is_json, options = pcall(cjson.decode, encoded)
  options = is_json and type(options) == "table" and options or {}
  local id = take_id(custom_id)
  local job = base .. id
  write("HSET", job, "name", name, "data", data, "opts", encoded, "timestamp", timestamp, "delay", 0,
    "priority", priority)
  if deduplication_id ~= "" then hold_deduplication_id(job, id, deduplication_id, options) end
  emit_event("added", "jobId", id, "name", name)

  local list, is_open = waiting_list()
  local is_empty = call("LLEN", list) == 0
  local is_listed = push_job(list, id, tonumber(priority) or 0, options.lifo == true and "RPUSH" or "LPUSH",
    function() end)
  if is_open then wake(is_empty and not is_listed) end
  emit_event("waiting", "jobId", id)
  write("HSET", marks, reference, id .. "@" .. timestamp)
  write("EXPIRE", marks, marks_ttl)
  local failure = commit()
  if failure then error(failure, 0) end
  if is_bull then redis.pcall("PUBLISH", base .. "waiting@null", id) end
  return {"added", id}
end

local _, failure = pcall(function()
  for first = 6, #ARGV, 8 do table.insert(outcomes, add(unpack(ARGV, first, first + 7))) end
end)
if type(failure) == "table" then failure = failure.err end
return {outcomes, failure}
