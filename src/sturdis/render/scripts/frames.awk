# Prints START:END of the MULTI and the EXEC of each transaction with a command of `denied`.
# Reads whole commands that begin at the byte `at`, zero bytes as 1. It goes by the lengths, since
# a job's data may look like a command.

function end_command() {
  if (name == "MULTI") {
    multi = sprintf("%.0f:%.0f", begun, at)
    is_denied = 0
  }
  else if (name == "EXEC") {
    if (is_denied) printf "%s %.0f:%.0f\n", multi, begun, at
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
