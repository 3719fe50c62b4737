# shellcheck shell=sh disable=SC2034,SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# What the readiness probe does for one of several servers, whose INFO is in `state`.

# A master stamps its data while there are writes, and for some seconds after them: a replica that
# has just copied it then has a stamp in its increment, where it counts exactly.
write_stamp() (
  [ "$(field "$state" min_slaves_good_slaves)" != 0 ] || return 0
  last_stamp=$(stamp_at 127.0.0.1) || return 0
  now=$(date +%s)
  # shellcheck disable=SC2086 # five words
  set -- ${last_stamp:-0 0 0 0 0}
  changes=$(($(field "$state" rdb_changes_since_last_save) - $2)) # without the stamps
  activity="$history $(field "$state" sync_full) $changes"
  [ "$activity" = "$(cat "$stamped" 2>/dev/null)" ] || echo "$activity" > "$stamped"
  [ $((now - $(stat -c %Y "$stamped"))) -le "$quiet_seconds" ] || return 0
  if [ "${3#*.}" = "$history" ]; then
    stamp="$1 $(($2 + 1)) $3 $4 $5"
  else
    parent="$3 $2" lineage=${3%.*}
    [ "$lineage" != 0 ] || lineage=$history
    if is_repaired "$parts" "$1"; then parent='0 0'; fi # it may lack writes of its past
    stamp="$((now > $1 ? now : $1 + 1)) $(($2 + 1)) $lineage.$history $parent"
  fi
  ask 127.0.0.1 "$server_port" function load replace "$library_code
$stamp_prefix $stamp" > /dev/null
)

# Keeps the files that a full copy has replaced, unless the master is known to have all they hold.
settle_held() (
  if is_replaced && [ "$(cat "$held/history" 2>/dev/null)" != "$history" ]; then
    stamp=$(stamp_at 127.0.0.1)
    case $stamp in *[\ .]"$history "*) ;; *) return 0 ;; esac # this master has not stamped yet
    holding=$(holding_in "$held_parts" "$quick_bytes") was_master=''
    [ ! -e "$held/master" ] || was_master=1
    if ! covers "$stamp" "$holding" "$was_master"; then
      # The next stamp may show it.
      [ "${stamp% * *}" != "$(echo "$holding" | awk '{ print $2, $3, $7 }')" ] || return 0
      keep "$held_parts" || return
    fi
    [ "$role" = master ] || rm -f "$parts/$repaired"
    hold
  elif [ "$(cat "$held_parts/$manifest_name" 2>&1)" != "$(cat "$parts/$manifest_name")" ]; then
    hold
  fi
  echo "$history" > "$held/history"
  if [ "$role" = master ]; then : > "$held/master"; else rm -f "$held/master"; fi
)

# Two replicas that have restarted elect one of them, if their master's pod stays away.
stand_for_election() (
  [ "$(field "$state" slave_priority)" = 0 ] || return 0
  own=$(address_of "${POD##*-}")
  survey "$(holding_at 127.0.0.1 "$state")"
  if [ -n "$successor" ] || drop_stale_candidates ||
    [ "$(printf %s "$holdings" | elect -1)" != "${POD##*-}" ]; then
    rm -f "$leading"
    return 0
  fi
  # The master's start script may be about to decide, and knows its own files too.
  [ -e "$leading" ] || : > "$leading"
  [ $(($(date +%s) - $(stat -c %Y "$leading"))) -ge "$absent_seconds" ] || return 0
  ask 127.0.0.1 "$server_port" config set replica-priority "$promotable"
)

# To a sentinel, a master that runs a script is as silent as one that has ended. A replica can tell
# them apart by its link: docs/decisions/sentinel.md#long-scripts
set_down_after() (
  now=$(ask 127.0.0.1 "$sentinel_port" sentinel master "$master_name" |
    sed -n '/^down-after-milliseconds$/{n;p;}')
  [ "${now:-$1}" != "$1" ] && [ "$now" -lt "$suspended" ] || return 0
  ask 127.0.0.1 "$sentinel_port" sentinel set "$master_name" down-after-milliseconds "$1" > /dev/null
)

do_duties() {
  role=$(field "$state" role)
  history=$(field "$state" master_replid | head -c "$history_digits")
  case $role:$(field "$state" master_link_status) in
    master:) write_stamp; set_down_after "$down_after_busy" ;;
    slave:up) rm -f "$leading"; set_down_after "$down_after_busy" ;;
    slave:down) set_down_after "$down_after_ended"; stand_for_election; return ;;
    *) [ ! -e "$starting" ] || set_down_after "$down_after_ended"; return ;;
  esac
  reset_choice
  case $state in
    *aof_rewrite_in_progress:1* | *aof_rewrite_scheduled:1*) ;;
    *) settle_held ;;
  esac
}

# The user's choice of a master holds until there is one.
reset_choice() {
  [ -e "$chosen" ] || return 0
  ask 127.0.0.1 "$server_port" config set replica-priority "$promotable" > /dev/null
  rm -f "$chosen"
}
