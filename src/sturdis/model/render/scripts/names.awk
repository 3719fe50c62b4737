# Whether a command that no server writes may follow an RDB: one of `names` behind its length. What
# else stands in that line servers pass over, and they read 1023 bytes of one at once.
# Reads lines with one of the names in capitals, and those before them; zero bytes as 1.

function has_length(line, number) {
  return line ~ ("^[$]" blanks number "([^0-9]|$)") ||
    length(line) > 990 && line ~ ("[$]" blanks number "([^0-9]|$)")
}
BEGIN { blanks = "[ \t\r\v\f+0]*" }
match($0, "^(" names ")") {
  number = substr($0, RLENGTH + 1, 1) == "\001" ? "[0-9]+" : RLENGTH
  if (has_length(last, number)) found = 1
}
length($0) > 990 && match($0, "[$]" blanks "[3-9][^0-9]") &&
  substr($0, RSTART + RLENGTH + 990) ~ ("(" names ")") { found = 1 }
found { exit }
{ last = $0 }
END { exit !found }
