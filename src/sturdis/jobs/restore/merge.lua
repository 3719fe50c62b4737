-- One step of inserting many staged jobs deep into the wait list. LINSERT searches the list for each
-- job, so a copy with the jobs is built from the head to the tail, and then replaces the list.
-- Workers and producers go on at both ends; a change within the copied part voids the copy.
-- ARGV: `append` or `advance`; the token; the length of the copy; the first and last id and the length
-- of the part of the list that has been read; the number of staged jobs, and id and mark of each; the
-- entries to append, which include those jobs.
-- Returns {"void"}, {"done"}, or {"more", length of the copy, first id, length read, the next page}.
local PAGE, RESERVE, MOST_NEW = 1000, 500, 5000
local token, copied = take(), tonumber(take())
local first, last, read = take(), take(), tonumber(take())
local list, is_open = waiting_list()
local copy = merged_list(token)

local new = read == 0 and 0 or call("LPOS", list, first, "MAXLEN", MOST_NEW)
-- Bull and BullMQ 3 insert jobs with a priority in the middle, which could hide a removal there.
if not new or read > 0 and call("LINDEX", list, new + read - 1) ~= last
  or call("LLEN", copy) ~= copied or call("EXISTS", base .. "priority") == 1 then
  write("DEL", copy)
  return finish({"void"})
end

local dropped, marks, entries = {}, {}, {}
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
  if not dropped[ARGV[at]] then entries[#entries + 1] = ARGV[at] end
end
write_all("HSET", history, marks)
write_all("RPUSH", copy, entries)

if new > 0 then
  local pushed, reversed = call("LRANGE", list, 0, new - 1), {}
  for at = new, 1, -1 do reversed[#reversed + 1] = pushed[at] end
  write_all("LPUSH", copy, reversed)
  first, read = pushed[1], read + new
end

local left, page = call("LLEN", list) - read, {}
if action == "advance" and left <= 2 * RESERVE then
  if read == 0 then return {"done"} end
  write_all("RPUSH", copy, call("LRANGE", list, read, -1))
  write("RENAME", copy, list)
  write("PERSIST", list)
  remember(token, "")
  if is_open then wake(false) end
  return finish({"done"})
end
if action == "advance" then  -- the reserve keeps workers from reaching the copied part
  page = call("LRANGE", list, read, read + math.min(PAGE, left - RESERVE) - 1)
end
write("EXPIRE", copy, 600)  -- in case this restore is killed
return finish({"more", copied + #entries + new, first, read, page})
