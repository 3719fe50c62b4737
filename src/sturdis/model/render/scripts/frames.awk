# Prints START:END of the MULTI and the EXEC of each transaction with a command of `denied`.
# Reads whole commands that begin at the byte `at`, zero bytes as 1. It goes by the lengths, since
# a job's data may look like a command.
# A server that records times selects the same database twice only if it was restarted in between.
# It has then skipped the transactions before, and its later writes rest on that: they stay.

function end_command() {
  if (name == "MULTI") {
    multi = sprintf("%.0f:%.0f", begun, at)
    is_denied = 0
  }
  else if (name == "EXEC") {
    if (is_denied) frames = frames sprintf(" %s %.0f:%.0f", multi, begun, at)
  }
  else if (name == "SELECT") {
    if ($0 == db && has_times) frames = ""
    db = $0
  }
  else if (name ~ ("^(" denied ")$")) is_denied = 1
}
{ bytes = length($0) + 1; at += bytes }
need > 0 {
  if (name == "" || name == "FUNCTION") name = toupper(substr($0, 1, need - 2))
  need -= bytes
  if (need <= 0 && !--missing) end_command()
  next
}
missing { need = substr($0, 2) + 2; next }
/^[*]/ { missing = substr($0, 2) + 0; begun = at - bytes; name = "" }
/^#TS:/ { has_times = 1 }
END { print frames }
