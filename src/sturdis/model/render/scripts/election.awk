# Prints the number of the member that is furthest along, or nothing if that cannot be known.
# model/aof/election.py does the same in Python; one table tests both. Input: a line for each member,
# STATE TERM SEQUENCE AFTER EXACT WRITTEN HISTORY. `named` is the last master, which wins a tie.

function compare(a, b, with_after) {
  if (term[a] != term[b]) return term[a] - term[b]
  if (sequence[a] != sequence[b]) return sequence[a] - sequence[b]
  return with_after ? after[a] - after[b] : 0
}
function is_before(a, b, with_after) {
  if (compare(a, b, with_after)) return compare(a, b, with_after) > 0
  if (a == named || b == named) return a == named
  return written[a] > written[b]
}
function furthest(with_after,    n, found) {
  found = -1
  for (n = 0; n < NR; n++)
    if (state[n] == "whole" && (found < 0 || is_before(n, found, with_after))) found = n
  return found
}
function may_be_further(n) {
  if (state[n] == "whole") return !sequence[n] && !exact[n] && sequence[best]
  return !sequence[n] || compare(n, best, 1) > 0
}
function mark_foreign(    n) {
  for (n = 0; n < NR; n++)
    if (lineages > 1 && lineage[n] != "" && whole[lineage[n]] < 2) {
      state[n] = "foreign"; sequence[n] = 0
    }
}
{
  n = NR - 1
  state[n] = $1; term[n] = $2 + 0; sequence[n] = $3 + 0
  after[n] = $4 + 0; exact[n] = $5 + 0; written[n] = $6 + 0
  if ($1 != "empty") { filled++; last = n }
  if (sequence[n] && split($7, ids, "[.]") == 2) {
    lineage[n] = "of " ids[1] # hexadecimal digits could be taken for a number
    if (!(lineage[n] in whole)) lineages++
    whole[lineage[n]] += $1 == "whole"
  }
}
END {
  mark_foreign()
  best = furthest(0)
  if (!filled) print (named < 0 ? 0 : named)
  else if (best < 0) { if (filled == 1 && state[last] == "repaired") print last }
  else {
    if (sequence[best] || exact[best]) best = furthest(1)
    for (n = 0; n < NR; n++) {
      if (state[n] == "empty") continue
      if (may_be_further(n)) doubts++
      else if (state[n] == "whole") witnesses++
    }
    if (!doubts || witnesses >= 2) print best
  }
}
