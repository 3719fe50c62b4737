# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Copies of data that a master replaces: access/local/kept.py, again.

# A sentinel can make a running server copy another at any time. So its files always have a second
# link in $held, which outlives their replacement: docs/decisions/sentinel.md#kept-copies
hold() (
  umask 077
  rm -rf "$held"
  mkdir -p "$held_parts"
  for path in "$parts"/*; do
    case ${path##*/} in temp-*) continue ;; esac
    [ -f "$path" ] || continue
    ln "$path" "$held_parts" 2>/dev/null || cp -p "$path" "$held_parts"
  done
)

# Whether data that is held is no longer among the server's own files.
is_replaced() {
  for path in "$held_parts"/*.aof "$held_parts"/*.rdb; do
    [ -f "$path" ] || continue
    [ -f "$parts/${path##*/}" ] || return 0
    [ "$(stat -c %s "$path")" -le "$(stat -c %s "$parts/${path##*/}")" ] || return 0
  done
  return 1
}

# keep FOLDER: moves an append-only file among the kept copies.
keep() (
  umask 077
  position=$(holding_in "$1" "$quick_bytes" | awk '{ print $2, $3, $4 }')
  newest=$kept_copies/$(date -u +%Y%m%dT%H%M%SZ)
  while [ -e "$newest" ]; do newest=$newest+; done
  mkdir -p "$newest" && echo "$position" > "$newest/position" && mv "$1" "$newest" || return
  echo "note: the master may lack some of this server's data; a copy is kept in $newest"
  room=$(stat -f -c '%b %S' "$data" | awk -v share="$kept_share" '{ printf "%.0f", $1 * $2 / share }')
  while :; do
    older=$(for path in "$kept_copies"/[0-9]*; do
      [ "$path" = "$newest" ] || echo "$(cat "$path/position" 2>/dev/null || echo 0 0 0) $path"
    done | sort -k 2,2n -k 1,1n -k 3,3n)
    size=$(stat -c %s "$kept_copies"/*/*/* | awk '{ sum += $1 } END { printf "%.0f", sum }')
    [ -n "$older" ] || return 0
    [ "$(echo "$older" | grep -c .)" -ge "$most_kept" ] || [ "$size" -gt "$room" ] || return 0
    path=$(echo "$older" | sed -n '1s/^[0-9]* [0-9]* [0-9]* //p')
    [ -n "$path" ] && rm -rf "$path" || return 0
    echo "note: removed the older copy $path to make room"
  done
)
