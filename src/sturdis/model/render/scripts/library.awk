# Prints the function libraries at the head of an RDB, whose bytes come in decimal from od.
# Each is the opcode 245 and a string: one with a length of 14 bits, or 195 and an LZF block.

function read_length(    first) {
  first = byte[at++]
  return first < 64 ? first : first < 128 ? (first - 64) * 256 + byte[at++] : 0
}
function copy(size) { while (size-- > 0) out[made++] = byte[at++] }
function decompress(    end, control, size, from) {
  end = read_length()
  read_length()
  for (end += at; at < end;) {
    control = byte[at++]
    if (control < 32) { copy(control + 1); continue }
    size = int(control / 32)
    if (size == 7) size += byte[at++]
    from = made - control % 32 * 256 - byte[at++] - 1
    if (from < 0) return
    for (size += 2; size > 0; size--) out[made++] = out[from++]
  }
}
{ for (i = 1; i <= NF; i++) byte[count++] = $i + 0 }
END {
  for (start = 0; start < count; start++) {
    if (byte[start] != 245) continue
    made = 0
    at = start + 1
    if (byte[at] == 195) { at++; decompress() }
    else if (byte[at] == 64) copy(read_length())
    for (i = 0; i < made; i++) printf "%c", (out[i] > 31 && out[i] < 127 ? out[i] : 10)
    print ""
  }
}
