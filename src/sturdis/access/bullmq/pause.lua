-- Pauses or resumes a queue, like Queue.pause and Queue.resume in the queue's BullMQ version.
-- See docs/decisions/queues.md#changes.
-- ARGV, after the arguments of queue.lua: the hash field for the pause note, and the note. Without a
-- note, the queue is resumed. A final `restore` means that no events stream should be created.
-- Returns 1, or 0 if there was nothing to do.
local field, note, is_restore = ARGV[3], ARGV[4], ARGV[5]
local wait, paused, paused_by_bull = base .. "wait", base .. "paused", base .. "meta-paused"

-- Returns an error if both `paused` and `wait` have jobs, because the rename would lose some.
local function pause()
  local noted, last = cjson.decode(note), call("XREVRANGE", events, "+", "-", "COUNT", 1)[1]
  noted.after = last and last[1] or "0-0"
  write("DEL", marker)  -- allowed when memory is full, after which Redis allows all other writes
  write("HSET", meta, field, cjson.encode(noted))  -- a full Dragonfly refuses this, before jobs move
  if not has("pause_in_place") and call("EXISTS", wait) == 1 then
    if call("EXISTS", paused) == 1 then return "BOTH lists have jobs" end
    write("RENAME", wait, paused)
  end
  write("HSET", meta, "paused", 1)
  if is_bull then
    write("SET", paused_by_bull, 1)
  elseif last or not is_restore then
    write("XADD", events, "*", "event", "paused")
  end
end

-- Moves the paused jobs to the tail of `wait`, in their order. Redis 6.0 has no LMOVE.
-- Each batch is added before it is removed, so a server that refuses the RPUSH loses no job.
-- LTRIM is avoided, because a backup would treat it as a deletion of jobs.
local function append_paused_to_wait(count)
  local BATCH = 1000  -- `unpack` has a limit
  for start = 0, count - 1, BATCH do
    local ids = call("LRANGE", paused, start, start + BATCH - 1)
    write("RPUSH", wait, unpack(ids))
    for _ = 1, #ids do write("LPOP", paused) end
  end
end

local function resume()
  local waiting, held = call("LLEN", wait), call("LLEN", paused)
  write("HDEL", meta, "paused", field)
  if held > 0 and held < waiting then
    append_paused_to_wait(held)
  elseif held > 0 then
    for _ = 1, waiting do write("RPOPLPUSH", wait, paused) end  -- BullMQ 5 loses what is in both lists
    write("RENAME", paused, wait)
  end
  if is_bull then
    write("DEL", paused_by_bull)
    return
  end
  local prioritized = call("ZCARD", base .. "prioritized")
  local next_delayed = call("ZRANGE", base .. "delayed", 0, 0, "WITHSCORES")[2]
  if waiting + held + prioritized > 0 then
    wake(waiting + held == 0)
  elseif next_delayed and has("marker_key") then
    write("ZADD", marker, tonumber(next_delayed) / 0x1000, "1")
  end
  write("XADD", events, "*", "event", "resumed")
end

local has_held = call("TYPE", paused).ok == "list"
if note and is_paused or not note and not is_paused and not has_held then return 0 end
local failure = (note and pause or resume)() or commit()
if failure then return redis.error_reply(failure) end
local event = note and "paused" or "resumed"
if is_bull then call("PUBLISH", base .. event, event) end
return 1
