# Why a server that follows the manifest would lose data; nothing: it would not.
# model/aof/consistency.py does the same in Python. Read are kind, name and number of each file that the
# manifest names, then `f`, size, time and path of each file that is there.

function number_of(name,    part) {
  if (name == "appendonly.aof") return 1
  if (name !~ /^appendonly\.aof\.[1-9][0-9]*\.(base|incr)\.(rdb|aof)$/) return 0
  split(name, part, ".")
  return part[3] + 0
}
function number_in(name, sequence) {
  return name != "appendonly.aof" && number_of(name) ? number_of(name) : sequence
}
function is_misnamed(    i) {
  if (is_base) return number == base_sequence && number_in(base, number) != number
  for (i = 1; i <= increments; i++) {
    if (sequence[i] == number && number_in(increment[i], number) != number) return 1
  }
  return 0
}
function is_superseded(name,    of_base) {
  if (base == "" || number > (is_base ? base_sequence : last)) {
    return is_base && base != "" && !(name in history) && increments > 1
  }
  of_base = number_in(base, base_sequence)
  if (is_base) return number < of_base
  if (number < of_base && of_base <= sequence[1]) return 1
  return number < sequence[1] && written[name] <= written[base]
}
function bad(problem) {
  print problem
  found = 1
  exit
}
$1 == "b" { base = $2; base_sequence = $3 }
$1 == "i" { increment[++increments] = $2; last = sequence[increments] = $3 }
$1 == "h" { history[$2] = $3 }
$1 == "b" || $1 == "i" { if (loaded[$2]++) bad("it names " $2 " twice") }
$1 == "f" {
  name = $NF
  sub(/.*\//, "", name)
  file[++files] = name
  size[name] = index(empty, " " name " ") ? 0 : $2
  written[name] = $3 " " $4
}
END {
  for (n = 1; n <= files && !found; n++) {
    name = file[n]
    is_base = name ~ /^appendonly\.aof(\.[0-9]+\.base\.(rdb|aof))?$/
    number = number_of(name)
    if (!number && name in history) number = history[name]
    if (!number) continue
    if (name in loaded) {
      if (number > (is_base ? base_sequence : last)) {
        bad("its number for " name " is too low: a server would overwrite the file")
      }
    }
    else if (is_misnamed()) bad("it names another file where " name " belongs")
    else if (size[name] > 0 && !is_superseded(name)) {
      bad("it leaves out " name ", which holds data: a server would ignore or remove it")
    }
  }
}
