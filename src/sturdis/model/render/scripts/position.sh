# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# How far an append-only file reaches: access/local/holdings.py and model/aof/election.py, again.

# The last stamp in the input: TERM SEQUENCE HISTORY PARENT BRANCH.
find_stamp() {
  sed -n "s/^$stamp_prefix \([0-9]* [0-9]* [0-9a-f.]* [0-9a-f.]* [0-9]*\).*/\1/p" | tail -n 1
}

# listed FOLDER TYPE: the files of that type in the manifest.
listed() {
  awk -v type="$2" '{
    for (i = 1; i < NF; i += 2) value[$i] = $(i + 1)
    if (!/^#/ && value["type"] == type) print value["file"]
  }' "$1/$manifest_name" 2>/dev/null || :
}

# The bytes of the input without those that each server adds by itself, and that are no writes.
count_writes() {
  tr '\000' '\001' | awk '
    /^#TS:[0-9]+\r$/ { next }
    { bytes += length($0) + 1 }
    $0 == "MULTI\r" { bytes -= 15 }
    $0 == "EXEC\r" { bytes -= 14 }
    $0 == "SELECT\r" { bytes -= 23 }
    END { printf "%.0f\n", (bytes > 0 ? bytes : 0) }'
}

# Whether an RDB on the input has nothing after its auxiliary fields.
is_empty_base() {
  od -A n -v -t u1 -N "$head_bytes" | awk '
    function skip(at) {
      if (byte[at] == 192 || byte[at] == 193) return at + byte[at] - 190
      if (byte[at] == 194) return at + 5
      return at < count && byte[at] < 64 ? at + 1 + byte[at] : count
    }
    { for (i = 1; i <= NF; i++) byte[count++] = $i }
    END {
      for (at = 9; at < count && byte[at] == 250;) at = skip(skip(at + 1))
      exit !(!count || (at < count && byte[at] == 255))
    }'
}

# is_repaired FOLDER TERM: whether it was repaired, and has not been master since.
is_repaired() {
  [ -e "$1/$repaired" ] && [ "$(stat -c %Y "$1/$repaired")" -ge "$2" ]
}

# holding_in FOLDER [BYTES]: STATE TERM SEQUENCE AFTER EXACT WRITTEN HISTORY. Only the guard sees
# damage. With BYTES, no more than that is read of an increment: a probe has little time.
holding_in() (
  folder=$1 stamp='' after=0 exact=1 kind=whole newest_first=''
  for name in $(listed "$folder" i); do newest_first="$name $newest_first"; done
  for name in $newest_first; do
    [ -f "$folder/$name" ] || continue
    size=$(stat -c %s "$folder/$name")
    searched=${2:-$size}
    found=$(tail -c "$searched" "$folder/$name" | grep -a -n "^$stamp_prefix " | tail -n 1)
    stamp=$(printf '%s\n' "${found#*:}" | find_stamp)
    if [ -z "$stamp" ] && [ "$searched" -lt "$size" ]; then stamp='0 0 0' exact=0 && break; fi
    line=${found%%:*}
    counted=$(tail -c "$searched" "$folder/$name" | tail -n "+$((${line:-0} + 1))" | count_writes)
    after=$((after + counted))
    [ -z "$stamp" ] || break
  done
  base=$folder/$(listed "$folder" b)
  if [ -z "$stamp" ] && [ -f "$base" ] && ! is_empty_base < "$base"; then
    exact=0
    stamp=$(od -A n -v -t u1 -N "$library_bytes" "$base" | awk '@library.awk@' | find_stamp)
  fi
  written=$(stat -c %Y "$folder"/* 2>/dev/null | awk '$1 > most { most = $1 } END { print most }')
  # shellcheck disable=SC2086 # five words
  set -- ${stamp:-0 0 0}
  [ "$2$after$exact" != 001 ] || kind=empty
  if is_repaired "$folder" "$1"; then kind=repaired; fi
  echo "$kind $1 $2 $after $exact ${written:-0} $3"
)

# covers STAMP HOLDING WAS_MASTER: whether data with that stamp is known to have all of the other.
covers() (
  was_master=$3
  # shellcheck disable=SC2086 # five words, and seven
  set -- ${1:-0 0 - - 0} $2
  [ "$6" != empty ] || return 0
  [ "$6" = whole ] && [ "$8" -gt 0 ] || return 1
  case ${12} in "$3") reach=$2 ;; "$4") reach=$5 ;; *) return 1 ;; esac
  if [ "$9${10}" = 01 ]; then
    [ "$8" -le "$reach" ]
  else
    [ "$8" -lt "$reach" ] && [ -z "$was_master" ]
  fi
)

# elect NAMED: reads a holding for each member.
elect() {
  awk -v named="$1" '@election.awk@'
}
