# shellcheck shell=sh disable=SC2034,SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Which server this one copies, if any: docs/decisions/sentinel.md#who-is-master

wait_for() {
  [ "$1" = "${awaited:-}" ] || echo "waiting for $1"
  awaited=$1
  sleep 0.5
}

# The master that the sentinels name, by the rule of model/aof/election.py. It takes two answers: one
# sentinel may have lost its volume, and with it what it knew.
named_master() {
  for address in $ADDRESSES; do
    printf 'sentinel %s %s\n' master "$master_name" get-master-addr-by-name "$master_name" |
      ask "$address" "$sentinel_port" | awk '
        { line[NR] = $0 }
        line[NR - 1] == "config-epoch" { epoch = $0 }
        END { if (epoch != "" && line[NR - 1] ~ /[.:]/) print epoch, line[NR - 1] }'
  done | awk '
    { votes = ++count[$0] }
    NR == 1 || $1 > epoch || ($1 == epoch && votes > most) { epoch = $1; most = votes; named = $2 }
    END { if (NR > 1) print named }'
}

# The name of each file that the server loads, and its last bytes at the size in `sizes`.
file_ends() {
  for name in $(listed "$parts" b) $(listed "$parts" i); do
    size=$(echo "$sizes" | awk -v path="$parts/$name" '$2 == path { print $1 }')
    [ "${size:-0}" = 0 ] ||
      echo "$name $(od -A n -t x1 -j $((size > 64 ? size - 64 : 0)) -N $((size > 64 ? 64 : size)) \
        "$parts/$name" 2>&1)"
  done
}

# Sets `own_holding`, after the guard has cut off what an interrupted write left.
examine_files() {
  know_server
  if is_replaced; then keep "$held_parts"; fi
  (guard) 2> "$starting.refusal" &
  if wait $!; then
    sizes=$(stat -c '%s %n' "$parts"/* 2>/dev/null) || :
    examined=$(file_ends)
    own_holding=$(holding_in "$parts")
  else
    own_holding="damaged $(holding_in "$parts" | sed 's/^[a-z]* //')"
    grep -v '^do: ' "$starting.refusal" >&2 || : # that advice is for a server that is alone
    echo "do:  leave these files as they are: another server with whole data takes over" >&2
  fi
  echo "$own_holding" > "$starting"
}

# Whether this server, which the sentinels name, starts as master. If another is further along, the
# sentinels are allowed to promote that one.
may_be_master() {
  survey "$own_holding"
  if [ -n "$successor" ]; then
    wait_for "the sentinels to name $successor"
    return 1
  fi
  case $own_holding in whole* | repaired*) [ ! -e "$chosen" ] || return 0 ;; esac
  is_patient=$(($(date +%s) < patient_until))
  if drop_stale_candidates && [ "$is_patient" = 1 ]; then
    wait_for "the sentinels to promote another server: this one was master"
    return 1
  fi
  winner=$(printf %s "$holdings" | elect "${POD##*-}")
  if [ -n "$unseen" ] && [ "$is_patient" = 1 ]; then
    wait_for "the other servers to tell what they hold"
  elif [ -z "$winner" ]; then
    wait_for "the other servers, or your choice: it is not known which has the newest data; $doctor"
  elif [ "$winner" = "${POD##*-}" ]; then
    return 0
  else
    furthest=$(address_of "$winner")
    ask "$furthest" "$server_port" config set replica-priority "$promotable" > /dev/null
    wait_for "the sentinels to promote ${POD%-*}-$winner, which is further along than this server"
  fi
  return 1
}

# may_copy ADDRESS: damaged files stay in place until a master serves; they may be the best there is.
may_copy() {
  case $own_holding in damaged*) ;; *) return 0 ;; esac
  if [ "$(field "$(ask "$1" "$server_port" info replication)" role)" != master ]; then
    wait_for "a master to copy; $doctor"
    return 1
  fi
  [ ! -e "$parts" ] || keep "$parts" || exit
  rm -rf "$held"
  own_holding=$(holding_in "$parts")
}

# Sets `master`: the address of the server to copy; empty: this one is the master.
choose_master() {
  patient_until=$(($(date +%s) + patience))
  while :; do
    master=$(named_master)
    case $master in
      '') wait_for "two sentinels that name the master" ;;
      "$own") if may_be_master; then master='' && return; fi ;;
      *) if may_copy "$master"; then return; fi ;;
    esac
  done
}

# Sentinels have the server write down whom it copies. A master's last writes may be its alone.
hold_files() {
  was_master=''
  if [ -e "$held/master" ] || ! grep -q '^replicaof ' "$own_conf" 2>/dev/null; then was_master=1; fi
  hold
  [ -z "$was_master" ] || : > "$held/master"
}

write_conf() {
  (
    umask 077
    {
      printf '# Written at each start. Sentinels change it while the server runs.\n'
      printf 'include %s\nreplica-announce-ip %s\n' "$conf" "$own"
      printf 'masteruser sturdis\nmasterauth %s\n' "$(quoted "$STURDIS_PASSWORD")"
      printf '# How far its files reached at the start, for the other servers to read.\n'
      printf 'syslog-ident holds-%s\n' "$(echo "$own_holding" | tr ' ' -)"
      printf '# What a replica receives; dump.rdb would be the data of a server without Sturdis.\n'
      printf 'dbfilename %s\n' "$received"
      [ ! -e "$chosen" ] || printf 'replica-priority %s\n' "$chosen_priority"
      [ -z "$master" ] || printf 'replicaof %s %s\n' "$master" "$server_port"
    } > "$own_conf.new"
    mv -f "$own_conf.new" "$own_conf"
  )
  rm -f "$data/$received"
}

# Lets replicas copy the server once it has loaded the files that were examined. If they have changed
# meanwhile, it is stopped, and they no longer count as whole: docs/decisions/sentinel.md#who-is-master
admit_replicas() {
  set +e
  here() { ask 127.0.0.1 "$server_port" "$@"; }
  until state=$(here info persistence) && [ "$(field "$state" loading)" = 0 ]; do
    kill -0 $$ 2>/dev/null || return
    sleep 0.1
  done
  if [ "$(file_ends)" != "$examined" ]; then
    # The server may have replaced them itself, by a copy of the master or by a rewrite.
    state=$(here info) stamp=$(stamp_at 127.0.0.1)
    case $(field "$state" master_link_status):$(field "$state" aof_rewrites):$own_holding in
      up:* | *:[1-9]*:*" $(echo "${stamp:-0 0}" | awk '{ print $1, $2 }') "*) ;;
      *)
        echo "error: the files in $parts changed during the start; stopping for another election" >&2
        true > "$parts/$repaired"
        here shutdown nosave now force
        return
        ;;
    esac
  fi
  write_acl
  until [ "$(here acl setuser sturdis +@all)" = OK ]; do kill -0 $$ 2>/dev/null || return; sleep 0.1; done
  here acl log reset
}

# A signal that comes meanwhile ends the start: to process 1 it does nothing by itself.
trap 'exit 143' TERM INT

: > "$starting"
server=$(program server)
checker=$(program check-aof)
cli=$(program cli)
(write_acl)
own=$(address_of "${POD##*-}")
retire_earlier_data
examine_files
choose_master
hold_files
write_conf
if [ -n "${examined:-}" ]; then
  (umask 077 && sed '/^user sturdis /s/$/ -psync -sync/' "$acl_file" > "$acl_file.new")
  mv -f "$acl_file.new" "$acl_file"
  admit_replicas > /dev/null &
fi
unset REDISCLI_AUTH STURDIS_PASSWORD EXPORTER_PASSWORD PREVIOUS_PASSWORD
[ -z "$master" ] || echo "copying the master, $master"
rm -f "$starting" "$leading"
exec "$server" "$own_conf" --aclfile "$acl_file"
