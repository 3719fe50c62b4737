-- Returns the first entries of a range that fit into some bytes; access/redis/ranges.py. It only reads.
-- The server evicts nothing while a script runs, so here an entry can be read to learn its size.
local key, read, position, last = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local wanted, page_bytes, item_bytes = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
local TABLE_BYTES, KEPT_BYTES = 500, 2000

local function next_entry()
  if read == "LRANGE" then
    position = position + 1
    local line = redis.call("LINDEX", key, position - 1)
    return line, {line}
  end
  local entry = redis.call(read, key, position, last, "COUNT", 1)[1]
  if not entry then return end
  local ms, number = entry[1]:match("(%d+)-(%d+)")
  number = number + (read == "XRANGE" and 1 or -1)
  position = number < 0 and ("%.0f"):format(ms - 1) or ("%s-%.0f"):format(ms, number)
  return entry, entry[2]
end

local function read_page()
  local entries, total = {}, 0
  while #entries < wanted do
    local entry, values = next_entry()
    if not entry then return {entries, 0} end
    local size = TABLE_BYTES
    for _, value in ipairs(values) do size = size + #value end
    total = total + size
    if #entries > 0 and total > page_bytes then break end
    if size > item_bytes then
      if read == "LRANGE" then break end
      for index, value in ipairs(values) do values[index] = value:sub(1, KEPT_BYTES) end
      table.insert(values, "sturdis:cut")
      table.insert(values, "1")
    end
    table.insert(entries, entry)
  end
  return {entries, 1}
end

local kilobytes = collectgarbage("count")
local page = read_page()
-- Since Redis 7.4, Lua's garbage counts against maxmemory.
if math.abs(collectgarbage("count") - kilobytes) > 8 then collectgarbage() end
return page
