# Kind, name and number of each file that a manifest names, or `!`, a line's number, and a problem.
# model/aof/manifest.py does the same in Python. Zero bytes are read as 1.

function bad(problem) {
  print "!", NR, problem
  exit
}
{ at += length($0) + 1 }
length($0) <= 1023 && /^#/ { next }
length($0) > 1023 || at > size || index($0, "\001") {
  bad("it is longer than 1024 bytes, cut off, or holds a zero byte")
}
/["\047]/ { bad("it holds quotes: this script reads plain names alone") }
NF < 6 || NF % 2 { bad("it is not pairs of a key and a value, with file, seq and type") }
{
  name = sequence = type = ""
  for (i = 1; i < NF; i += 2) {
    key = tolower($i)
    if (key == "file") name = $(i + 1)
    if (key == "seq") sequence = $(i + 1)
    if (key == "type") type = $(i + 1)
  }
  if (name == "" || sequence == "" || type == "") bad("file, seq or type is missing")
  if (name ~ /[\/\\]/) bad("the name of the file is a path")
  if (!match(sequence, /^[+-]?[0-9]+/)) bad("seq is not a number other than 0")
  number = substr(sequence, 1, RLENGTH) + 0
  if (!number) bad("seq is not a number other than 0")
  kind = substr(type, 1, 1)
  if (kind !~ /[bih]/) bad("type is none of b, h and i")
  if (kind == "b" && bases++) bad("it names a second base")
  if (kind == "i" && number <= last) bad("the sequence of the increments falls")
  if (kind == "i") last = number
  printf "%s %s %.0f\n", kind, name, number
}
