-- One step of inserting many staged jobs into the wait list. LINSERT searches the list for each job,
-- and workers would take the first ones that arrive, so a copy with all of them replaces the list.
-- Workers and producers keep using both ends. A change in the middle invalidates the copy.
-- ARGV: `append` or `replace`; the token; the length of the copy; then the action's arguments.
-- Returns {"void"}, {"done"}, or {"more", how many entries became tombstones, the new entries at its head}.
-- `append` returns the ids that became tombstones instead of the new entries.
local STEP, MAX_SEARCHED, TOMBSTONE = 1000, 50000, "\0"
local token, copied = take(), tonumber(take())
local list, is_open = waiting_list()
local copy = merged_list(token)

local function void()
  writes = {}
  write("DEL", copy)
  return finish({"void"})
end

local function more(tombstones, pushed)
  write("EXPIRE", copy, 600)  -- in case this restore is killed
  return finish({"more", tombstones, pushed})
end

-- ARGV: the number of staged jobs, and id and mark of each; the entries, which include those jobs.
local function append()
  local dropped, marks, entries, tombstones = {}, {}, {}, {}
  for _ = 1, tonumber(take()) do
    local id, mark = take(), take()
    local progress, other = progress_of(mark)
    if progress ~= "staged" or call("EXISTS", base .. id) == 0 then
      dropped[id] = true
    else
      if other and other ~= token then write("DEL", merged_list(other)) end
      table.insert(marks, mark)
      table.insert(marks, "merging " .. token)
    end
  end
  for at = cursor + 1, #ARGV do
    entries[at - cursor] = dropped[ARGV[at]] and TOMBSTONE or ARGV[at]
    if dropped[ARGV[at]] then table.insert(tombstones, ARGV[at]) end
  end
  write_all("HSET", history, marks)
  write_all("RPUSH", copy, entries)
  return more(#tombstones, tombstones)
end

-- Compares the end of the copied part, which begins at the index `start`, with the list. Returns how
-- many of its entries are still there, and what follows them; nothing if the list has shifted.
local function compare_tail(ids, start)
  local live, kept, is_copied = call("LRANGE", list, start, start < 0 and start or start + #ids + STEP), 0, {}
  if #live > #ids + STEP then return end
  while kept < #ids and live[kept + 1] == ids[kept + 1] do kept = kept + 1 end
  for at = kept + 1, #ids do is_copied[ids[at]] = true end
  if is_copied[live[kept + 1]] then return end
  return kept, {unpack(live, kept + 1)}
end

-- Catches up with both ends of the list, and replaces it once that takes a single step.
-- ARGV: the tombstones in the copy; how many of the list's entries it has, and the first of them; then
-- the last of them, each with its index in the copy.
local function replace()
  local tombstones, read, first = tonumber(take()), tonumber(take()), take()
  local ids, indexes, length = {}, {}, call("LLEN", list)
  for at = 1, (#ARGV - cursor) / 2 do ids[at], indexes[at] = take(), tonumber(take()) end

  local new, kept, extra = length, 0, {}
  if read > 0 then
    new = call("LPOS", list, first, "MAXLEN", MAX_SEARCHED)
    -- If the first is gone, workers have taken all, and the tail of the list is none of them.
    kept, extra = compare_tail(ids, new and new + read - #ids or -1)
    if not kept or not new and kept > 0 then return void() end
  end
  for at = kept + 1, #ids do write("LSET", copy, indexes[at], TOMBSTONE) end  -- workers took them
  if read > 0 and kept == 0 then return more(#ids, {}) end

  local pushed = new > 0 and call("LRANGE", list, math.max(0, new - STEP), new - 1) or {}
  local reversed = {}
  for at = #pushed, 1, -1 do reversed[#reversed + 1] = pushed[at] end
  write_all("LPUSH", copy, reversed)
  if new > STEP then return more(#ids - kept, reversed) end

  write_all("RPUSH", copy, extra)
  tombstones = tombstones + #ids - kept
  if tombstones > 0 then
    write("LREM", copy, 2 * (indexes[1] or 0) < copied and tombstones or -tombstones, TOMBSTONE)
  end
  -- With this order, a failed command never duplicates a job. It can orphan one, which the next restore fixes.
  write("PERSIST", copy)
  remember(token, "")
  if copied + #pushed + #extra > tombstones then write("RENAME", copy, list) end
  if is_open then wake(false) end
  return finish({"done"})
end

-- Bull and BullMQ 3 insert jobs with a priority in the middle, which could hide a removal there.
if call("LLEN", copy) ~= copied or call("EXISTS", base .. "priority") == 1 then return void() end
return (action == "append" and append or replace)()
