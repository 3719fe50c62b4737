# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# The guard: the end of the append-only file is repaired, or the start is refused.
# model/aof/guard.py does the same in Python; one corpus tests both.

# judge SIZE: reads bytes, the zero bytes as 1 and the bytes 1 as 2, and prints what they are, how
# many of them are whole units, where the first byte stands that does not fit, and how many bytes at
# the end are of one command that breaks off.
judge() {
  awk -v size="$1" -v never="$never_written" '@scan.awk@'
}

# Everything is looked at before anything is changed. Interrupted at any point and run again, it
# does the rest: bytes are kept and on the disk before they are cut.
guard() {
  if ! [ -d "$data" ] || ! [ -w "$data" ]; then
    refuse data.not_writable "the data folder $data cannot be written" \
      "it is missing, or of another user than $(id -u)" \
      "see that fsGroup is that of the image's user, and that the volume is mounted"
  fi
  know_server
  for path in "$data/$cut_folder" "$parts"/*; do
    [ ! -L "$path" ] ||
      refuse data.foreign "$path is a link" \
        "no server makes one, and jobs would be written where it leads" \
        "remove it, or put what it leads to in its place: $offline"
  done
  cut='' increments=''
  if [ -e "$manifest" ]; then
    judge_files
    tell_of_snapshot
  else
    refuse_other_forms
  fi
  remove_stale
  if [ -n "$cut" ]; then cut_off; fi
  if [ -n "$acl_file" ]; then
    unwrap_transactions
    : > "$acl_file.known"
  fi
}

# An operator's SAVE leaves one too, with the same data: that is no reason not to start.
tell_of_snapshot() {
  if [ -e "$data/$snapshot" ] && ! is_newest "$manifest"; then
    echo "note: $data/$snapshot is newer than $parts, and is not loaded; it holds something else if \
a server ran here with appendonly no"
  fi
}

# Whether a server of this pod has run on the volume: what was added since, that has written.
is_known() {
  [ -n "$acl_file" ] && [ -e "$acl_file.known" ]
}

judge_files() {
  [ -s "$manifest" ] || refuse_manifest "line 1: the manifest is empty"
  files=$(read_manifest)
  case $files in
    *'! '*)
      problem=${files##*'! '}
      refuse_manifest "line ${problem%% *}: ${problem#* }"
      ;;
  esac
  set -f
  # shellcheck disable=SC2086 # kind, name and number of each, none with a blank in it
  set -- $files
  set +f
  base='' increments='' missing=''
  while [ $# -gt 0 ]; do
    case $1 in
      b) base=$2 ;;
      i) increments="$increments $2" ;;
    esac
    [ "$1" = h ] || [ -f "$parts/$2" ] || missing="$missing $2"
    shift 3
  done
  [ -z "$missing" ] ||
    refuse data.missing_file "$parts lacks what its manifest names" \
      "missing:$missing; no server loads the rest without it" \
      "put it back from a copy of the folder, or $repair: $offline"
  problem=$(find_inconsistency)
  [ -z "$problem" ] ||
    refuse data.manifest "the manifest $manifest does not fit the files beside it" "$problem" \
      "$repair, or put it back from a copy of the folder: $offline"
  [ -z "$base" ] || refuse_base "$parts/$base"
  case $base in
    *.aof) increments="$base $increments" ;; # commands, perhaps behind an RDB
  esac
  set -f
  # shellcheck disable=SC2086 # names without blanks
  set -- $increments
  set +f
  case $base in
    *.rdb) judge_base "$parts/$base" $(($# + 1)) ;;
  esac
  while [ $# -gt 0 ]; do
    judge_increment "$parts/$1" $#
    shift
  done
}

refuse_manifest() {
  refuse data.manifest "the manifest $manifest cannot be read" "$1" \
    "correct that line: 'file NAME seq NUMBER type b' for the base, 'type i' for each increment, \
in the order of their numbers; or $repair: $offline"
}

# judge_increment FILE REMAINING: sets what is to be cut, or refuses. REMAINING is 1 for the last.
judge_increment() {
  file=$1
  size=$(stat -c %s "$file")
  good=0
  case $(head -c 1 "$file") in
    '*' | '#' | R) ask_checker ;;
  esac
  judge_rest "$2"
}

# judge_base FILE REMAINING: servers write nothing behind the RDB, but execute what somebody else
# wrote there.
judge_base() {
  file=$1
  size=$(stat -c %s "$file")
  good=$size
  if ! is_known && may_hold_commands; then find_end_of_rdb; fi
  judge_rest "$2"
}

# To read an RDB takes as long as to load it: so the names of commands are searched first. The grep
# of busybox takes longer than that. A count such as .{990} would take GNU's minutes where strings of
# 36 bytes are, such as UUIDs: their length is a dollar sign.
may_hold_commands() {
  grep --version > /dev/null 2>&1 || return 0
  cut_off="[$][[:space:]+0]*[3-9][^0-9].*($never_written)"
  LC_ALL=C grep -a -i -B 1 -E "^($never_written)|$cut_off" "$file" |
    tr 'a-z\000' 'A-Z\001' | awk -v names="$never_written" '@names.awk@'
}

find_end_of_rdb() {
  rdb_checker=$(program check-rdb)
  if ! said=$("$rdb_checker" "$file" 2>&1); then
    refuse_unknown_type
    refuse data.corrupt "the base $file is damaged" "$(echo "$said" | tail -n 3 | tr '\n' ' ')" \
      "put it back from a copy of the folder, or $repair: $offline"
  fi
  good=${said##*'[offset '}
  good=${good%%']'*}
}

# Refuses where the checker has `said` that a type is unknown. It stops there, before the checksum.
refuse_unknown_type() {
  case $said in
    *'Invalid object type'* | *'Unknown object type'* | *'foreign object type'*)
      refuse data.newer_server "$product $version cannot read the base $file" \
        "it holds a type that this server does not know: it was written by a newer server, unless \
its checksum is wrong" \
        "set engine.image to the release that wrote it, then sturdis apply; if that is this one, \
$repair: $offline"
      ;;
  esac
}

# judge_rest REMAINING: what follows the byte `good` of the file.
judge_rest() {
  [ "$good" -lt "$size" ] || return 0
  behind=$((size - good))
  found=$(tail -c "$behind" "$file" | tr '\000\001' '\001\002' | judge "$behind")
  # shellcheck disable=SC2086 # four words
  set -- "$1" $found
  tail=$2 odd=$((good + $4)) good=$((good + $3)) torn=$5
  case $tail in
    none) return 0 ;;
    nuls) means=$tail_nuls ;;
    open_transaction) means=$tail_open_transaction ;;
    torn_command) means=$tail_torn_command ;;
    *) uncuttable data.corrupt "no interrupted write explains what follows" ;;
  esac
  [ "$1" -eq 1 ] ||
    uncuttable data.torn_earlier "it ends with $means, and no server loads the files after it"
  [ $((size - good - torn)) -le "$max_cut" ] ||
    uncuttable data.long_tail "more than $max_cut bytes are not cut unasked: $means"
  cut=$file
}

# Where the last whole unit ends, by the server's own checker; it never changes the file here. To it
# an annotation without its end is whole, and to servers too: they would append to it.
ask_checker() {
  said=$( (is_known || find_names) & "$checker" "$file" 2>&1 || :; wait)
  case $said in
    *"$names_found"*)
      case $(format_of "$file") in ?*) find_end_of_rdb ;; esac
      return
      ;;
  esac
  refuse_unknown_type
  good=${said##*ok_up_to=}
  good=${good%%,*}
  case $good in
    '' | *[!0-9]*) good=0 ;;
  esac
  [ "$good" -gt 0 ] || return 0
  start=$((good > annotation_bytes ? good - annotation_bytes : 0))
  torn=$(dd if="$file" bs=1 skip="$start" count="$((good - start))" 2>/dev/null |
    tr '\000' '\001' | awk -v size="$((good - start))" '
      { at += length($0) + 1 }
      END { print (at > size ? length($0) : 0) }')
  good=$((good - torn))
}

# Whether a name that no server writes stands two lines behind what a command begins with. A server
# may read a name up to a zero byte.
names_found='a name that no server writes'
find_names() {
  if LC_ALL=C grep -a -i -x -B 2 -E "($never_written)([^ -~].*)?" "$file" |
    LC_ALL=C grep -a -q '^[*]'; then
    echo "$names_found"
  fi
}

uncuttable() {
  follow=$((size - good))
  why=$2
  kept=$data/$cut_folder/${file##*/}.$size # made once: a second copy would overwrite the first
  [ "$odd" -ge "$size" ] || why="$why; the first byte that does not fit is $odd"
  refuse "$1" "$file is whole up to byte $good, and $follow bytes follow" "$why" \
    "$repair shows what of it can be kept, and asks; or lose what follows, and keep a copy, with \
mkdir -p $data/$cut_folder && mkdir $kept && cp '$file' $kept && \
truncate -c -s $good '$file': $offline"
}

# What a rewrite or snapshot writes before it renames it: no server removes what another left.
# temp-appendonly.aof.incr stays: it can be the only copy of writes.
remove_stale() {
  for path in "$data"/temp-* "$parts"/temp-*; do
    if [ -f "$path" ] && printf '%s\n' "${path##*/}" | grep -E -q -x "$temp_files"; then
      rm -f "$path"
      echo "mended: removed $path, which no server uses any more"
    fi
  done
}

cut_off() {
  excess=$((size - good))
  keep_and_cut ||
    refuse data.not_writable "the data folder $data cannot be written" \
      "the end of $cut could not be kept in $beside and cut: see above" \
      "see that the volume has $excess bytes left, and whose it is"
  echo "mended: cut $excess bytes off $cut at byte $good: $means; they are kept in $kept"
}

keep_and_cut() {
  umask 077
  beside=$data/$cut_folder name=${cut##*/}.$good number=1
  mkdir -p "$beside" || return
  digest=$(tail -c "$excess" "$cut" | sha256sum)
  kept=$beside/$name
  while [ -e "$kept" ] && [ "$(sha256sum < "$kept")" != "$digest" ]; do
    number=$((number + 1))
    kept=$beside/$name-$number
  done
  if ! [ -e "$kept" ]; then # else kept by a run that was interrupted
    tail -c "$excess" "$cut" > "$beside/$name.new" || return
    on_disk "$beside/$name.new"
    [ "$(sha256sum < "$beside/$name.new")" = "$digest" ] || return
    mv -f "$beside/$name.new" "$kept" || return
    on_disk "$beside"
    on_disk "$data"
  fi
  truncate -s "$good" "$cut" || return
  on_disk "$cut"
}

# A sync that takes no name forces all there is.
on_disk() {
  sync "$1" 2>/dev/null || sync
}

# A server that loads a transaction skips the commands that the user default may not run, whoever
# sent them: docs/decisions/persistence.md#transactions-at-a-restart. It checks no other command, so
# such a transaction loses its MULTI and EXEC. The files are whole by now.
denied_writes='FLUSHALL|FLUSHDB|SWAPDB|FLUSH' # the last is that of FUNCTION
unwrap_transactions() {
  set -f
  # shellcheck disable=SC2086 # names without blanks
  set -- $increments
  set +f
  for name; do
    file=$parts/$name
    may_hold_denied || continue
    size=$(stat -c %s "$file")
    good=0
    case $(format_of "$file") in ?*) find_end_of_rdb ;; esac
    frames=$(tail -c "$((size - good))" "$file" | tr '\000' '\001' |
      awk -v at="$good" -v denied="$denied_writes" '@frames.awk@')
    [ -n "$frames" ] || continue
    unwrapped=$data/temp-rewriteaof-unwrapped.aof # a name that `remove_stale` knows
    if ! write_unwrapped; then
      rm -f "$unwrapped"
      refuse data.not_writable "the data folder $data cannot be written" \
        "$file holds a restore that the server would skip, and no corrected copy could be written" \
        "see that the volume has $size bytes left, and whose it is"
    fi
    mv -f "$unwrapped" "$file"
    on_disk "$parts"
    echo "mended: removed MULTI and EXEC around a restore or flush in $file; the server would have \
skipped it"
  done
}

# awk reads slowly, so it gets only files with such a name after a MULTI or before an EXEC.
may_hold_denied() {
  LC_ALL=C grep -a -i -x -q -E "($denied_writes)." "$file" || return
  LC_ALL=C grep -a -i -x -E "(MULTI|EXEC|$denied_writes)." "$file" | awk '
    { word = toupper(substr($0, 1, length($0) - 1)) }
    word != "MULTI" && word != "EXEC" { word = "denied" }
    last word == "MULTIdenied" || last word == "deniedEXEC" { found = 1; exit }
    { last = word }
    END { exit !found }'
}

# Copies the file without `frames`, which are START:END.
write_unwrapped() {
  from=0 left=$size
  : > "$unwrapped" || return
  for frame in $frames "$size:$size"; do
    start=${frame%:*} end=${frame#*:}
    tail -c "+$((from + 1))" "$file" 2> /dev/null | head -c "$((start - from))" >> "$unwrapped" ||
      return
    from=$end left=$((left - end + start))
  done
  on_disk "$unwrapped"
  [ "$(stat -c %s "$unwrapped")" -eq "$left" ]
}
