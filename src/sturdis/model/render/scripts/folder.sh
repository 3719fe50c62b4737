# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# What the data folder holds: the manifest and its files, other forms of data, the base's format.
# model/aof/manifest.py and servers.py do the same in Python; one corpus tests both.

# Kind, name and number of each file that the manifest names, or `!`, a line's number, and a
# problem.
read_manifest() {
  length=$(stat -c %s "$manifest")
  tr '\000\t\r' '\001  ' < "$manifest" | awk -v size="$length" '@manifest.awk@'
}

# Why a server that follows the manifest would lose data. Sizes and times are all that is read.
find_inconsistency() {
  empty=' '
  if [ -z "$base" ]; then
    for path in "$parts"/*.base.*; do
      if is_unfinished_start "$path"; then empty="$empty${path##*/} "; fi
    done
  fi
  { printf '%s\n' "$files"; stat -c 'f %s %y %n' "$parts"/*; } |
    awk -v empty="$empty" '@consistency.awk@'
}

# Without a manifest a server starts empty: right where no server has written yet, and only there.
refuse_other_forms() {
  for path in "$parts"/* "$parts"/.[!.]*; do
    case ${path##*/} in temp-*) continue ;; esac
    [ -e "$path" ] || continue
    is_unfinished_start "$path" ||
      refuse data.manifest "$parts holds an append-only file without its manifest" \
        "${manifest##*/} is missing beside ${path##*/}: a server would start empty and write into \
it" "put it back, or $repair; or move these files away to start empty: $offline"
  done
  if [ -e "$data/$single_file" ] || [ -e "$data/$snapshot" ]; then refuse_form; fi
}

# The newer of the two is brought over: a server with appendonly no leaves its old file behind.
refuse_form() {
  for path in "$data"/*/*.manifest; do
    case $path in */temp-*) continue ;; esac
    if [ -e "$path" ] && is_newest "$path"; then
      refuse data.manifest "$data has its append-only file under another name" \
        "$path is newer than what is in $data: its server had an appenddirname of its own" \
        "$offline; in that pod, with the claim at $data: cp -a ${path%/*} $parts, and give its \
manifest the name ${manifest##*/}"
    fi
  done
  if [ -e "$data/$single_file" ]; then
    older='' name=$single_file ending=aof
    if [ -e "$data/$snapshot" ]; then
      older="; $single_file is newer than $snapshot, by their times"
      if [ "$(created "$data/$snapshot")" -gt "$(stat -c %Y "$data/$single_file")" ]; then
        older="; $snapshot is newer than $single_file, by their times" name=$snapshot ending=rdb
      fi
    fi
    refuse data.single_file "$data holds an append-only file of Redis before 7.0" \
      "$single_file is one file; since 7.0 it is several, led by a manifest$older" \
      "$offline; in that pod, with the claim at $data: $(copy_as_base "$name" "$ending")"
  fi
  refuse data.rdb_only "$data holds a snapshot and no append-only file" \
    "with appendonly yes a server does not load $snapshot: it would start empty" \
    "$offline; in that pod, with the claim at $data: $(copy_as_base "$snapshot" rdb)"
}

# is_newest MANIFEST: whether something beside it was written after the data in other forms.
is_newest() {
  written=0
  for part in "${1%/*}"/*; do
    time=$(stat -c %Y "$part")
    [ "$time" -le "$written" ] || written=$time
  done
  [ ! -e "$data/$single_file" ] ||
    [ "$written" -gt "$(stat -c %Y "$data/$single_file")" ] || return 1
  [ ! -e "$data/$snapshot" ] || [ "$written" -ge "$(created "$data/$snapshot")" ]
}

# When an RDB was begun, in seconds since 1970, as its field ctime says; 0: it does not.
created() {
  od -A n -v -t u1 -N "$head_bytes" "$1" | awk '
    { for (i = 1; i <= NF; i++) byte[count++] = $i }
    END {
      for (at = 9; at < count - 10; at++)
        if (byte[at] == 5 && byte[at + 1] == 99 && byte[at + 2] == 116 && byte[at + 3] == 105 &&
            byte[at + 4] == 109 && byte[at + 5] == 101 && byte[at + 6] == 194) {
          for (i = 10; i > 6; i--) seconds = 256 * seconds + byte[at + i]
          break
        }
      printf "%.0f\n", seconds
    }'
}

# copy_as_base NAME ENDING: the command that makes a file the base of a new append-only file.
copy_as_base() {
  base=$single_file.1.base.$2
  printf '%s\n' "mkdir $parts && cp $data/$1 $parts/$base && \
echo 'file $base seq 1 type b' > $manifest"
}

# A first start that was interrupted leaves an empty file, or an RDB with nothing in it.
is_unfinished_start() {
  [ -f "$1" ] || return 1
  [ -s "$1" ] || return 0
  od -A n -v -t u1 -N "$head_bytes" "$1" | awk -v format="$(format_of "$1")" '
    function string(at) {
      if (byte[at] == 192 || byte[at] == 193) return at + byte[at] - 190
      if (byte[at] == 194) return at + 5
      return at < count && byte[at] < 64 ? at + 1 + byte[at] : count
    }
    { for (i = 1; i <= NF; i++) byte[count++] = $i }
    END {
      at = format == "" ? count : 9
      while (at < count && byte[at] == 250) at = string(string(at + 1))
      exit !(at < count && byte[at] == 255)
    }'
}

# The first bytes of an RDB, as REDIS0012 or VALKEY080; nothing for what is none.
format_of() {
  format=$(head -c 9 "$1" | tr '\000\n' '\001\001')
  case $format in
    REDIS[0-9][0-9][0-9][0-9] | VALKEY[0-9][0-9][0-9]) printf '%s\n' "$format" ;;
  esac
}

refuse_base() {
  format=$(format_of "$1")
  case $format:$1 in
    :*.rdb)
      refuse data.corrupt "the base $1 is damaged" \
        "it does not begin as an RDB does; emptied, it would load as if it held nothing" \
        "put it back from a copy of the folder, or $repair: $offline"
      ;;
    :*) return ;;
    VALKEY*) writer=valkey number=${format#VALKEY} ;;
    *) writer=redis number=${format#REDIS} ;;
  esac
  reads "$writer" "$number" ||
    refuse data.newer_server "$product $version cannot read the append-only file in $parts" \
      "its base was written by a newer server, or by another product: its format is $format" \
      "set engine.image to the $writer that wrote it or a newer one, then sturdis apply"
}

# Whether the server reads an RDB: by its magic and number, and the table of releases.
reads() {
  newest=0 last=0
  # shellcheck disable=SC2086 # a table of words
  set -- "$1" "$2" $rdb_of_releases
  magic=$1 number=$2
  shift 2
  while [ $# -gt 0 ]; do
    if [ "$1" = "$product" ]; then
      last=$2
      if [ "$release" -ge "$2" ] && [ "$3" -gt "$newest" ]; then newest=$3; fi
    fi
    shift 3
  done
  if [ "$product" = redis ]; then
    [ "$magic" = redis ] || return 1
    [ "$release" -le "$last" ] || return 0
  elif [ "$magic" = valkey ]; then
    [ "$release" -le "$last" ] || return 0
  elif [ "$newest" -gt "$newest_shared_rdb" ]; then
    newest=$newest_shared_rdb
  fi
  [ "$number" -le "$newest" ]
}
