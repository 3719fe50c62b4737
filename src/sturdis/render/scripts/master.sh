# shellcheck shell=sh disable=SC2034,SC2154 # render/pod_scripts.py assigns what is not assigned here
# Which server this one copies, if any: docs/decisions/sentinel.md#who-is-master

wait_for() {
  [ "$1" = "${awaited:-}" ] || echo "waiting for $1"
  awaited=$1
  sleep 0.5
}

# ask ADDRESS PORT WORD...: the reply, or nothing.
ask() {
  (
    to=$1 at=$2
    shift 2
    export REDISCLI_AUTH="$STURDIS_PASSWORD"
    timeout 2 "$cli" -h "$to" -p "$at" --user sturdis "$@" 2>/dev/null | tr -d '\r'
  ) || :
}

# The master after the latest failover that a sentinel knows of. One alone may have lost its volume,
# and with it what it knew.
named_master() {
  for address in $ADDRESSES; do
    ask "$address" "$sentinel_port" sentinel master "$master_name" | awk '
      NR % 2 { name = $0; next }
      { value[name] = $0 }
      END { if ("ip" in value) print value["config-epoch"], value["ip"] }'
  done | sort -n | awk '{ latest = $2 } END { if (NR > 1) print latest }'
}

has_data() {
  for path in "$parts"/*; do
    case ${path##*/} in *.manifest | temp-*) continue ;; esac
    if [ -e "$path" ] && ! is_unfinished_start "$path"; then return 0; fi
  done
  return 1
}

# What the other servers are: how many answer, whether one can be promoted, whether one is loading,
# and which of those with keys was written last.
look_at_others() {
  answering=0 able='' loading='' newest='' latest=-1
  for address in $ADDRESSES; do
    [ "$address" != "$own" ] || continue
    said=$(ask "$address" "$server_port" info)
    [ -n "$said" ] || continue
    answering=$((answering + 1))
    case $said in
      *role:slave*slave_priority:0*) ;;
      *) able=$address ;;
    esac
    case $said in *"
loading:1"*) loading=$address ;; esac
    case $said in
      *:keys=*)
        written=$(ask "$address" "$server_port" config get syslog-ident | tail -n 1)
        written=${written#written-}
        if [ "${written:-0}" -gt "$latest" ]; then newest=$address latest=$written; fi
        ;;
    esac
  done
}

# Whether this server, which the sentinels name, is master at once. It is not while another can be
# promoted, nor without data that others have.
may_be_master() {
  look_at_others
  if has_data; then
    [ -z "$able" ] && [ "$answering" -eq "$others" ] && return 0
    [ "$(date +%s)" -lt "$patient_until" ] || return 0
    wait_for "the sentinels to promote another server: this one was master"
    return 1
  fi
  if [ "$answering" -eq "$others" ] && [ -z "$able$loading" ]; then
    [ -n "$newest" ] || return 0 # nobody has any: the deployment is new
    echo "this server was master and its volume is empty: $newest, written last, takes over"
    ask "$newest" "$server_port" config set replica-priority "$promotable"
  fi
  wait_for "the sentinels to promote a server that has data: this one has none"
  return 1
}

# set_aside NAME: keeps the data, so that the server starts empty and copies the master.
set_aside() {
  [ -e "$parts" ] || return 0
  rm -rf "${data:?}/$1"
  mkdir -m 700 "$data/$1"
  mv "$parts" "$data/$1"
  echo "note: the former data of this server is kept in $data/$1"
}

# Sets `master`: the address of the server to copy; empty: this one is the master.
choose_master() {
  patient_until=$(($(date +%s) + patience))
  while :; do
    master=$(named_master)
    case $master in
      '') wait_for "two sentinels that name the master" ;;
      "$own") if may_be_master; then master='' && return; fi ;;
      *) break ;;
    esac
  done
  # Sentinels have the server write down whom it copies. Its last writes may have reached no replica.
  if ! grep -q '^replicaof ' "$own_conf" 2>/dev/null && has_data; then set_aside former-master; fi
}

write_conf() {
  written=$(stat -c %Y "$parts"/* 2>/dev/null | sort -n | tail -n 1)
  (
    umask 077
    {
      printf '# Written at each start. Sentinels change it while the server runs.\n'
      printf 'include %s\nreplica-announce-ip %s\n' "$conf" "$own"
      printf 'masteruser sturdis\nmasterauth %s\n' "$(quoted "$STURDIS_PASSWORD")"
      printf '# When the data was written last, for the other servers to read.\n'
      printf 'syslog-ident written-%s\n' "${written:-0}"
      printf '# What a replica receives; dump.rdb would be the data of a server without Sturdis.\n'
      printf 'dbfilename %s\n' "$received"
      [ -z "$master" ] || printf 'replicaof %s %s\n' "$master" "$server_port"
    } > "$own_conf.new"
    mv -f "$own_conf.new" "$own_conf"
  )
  rm -f "$data/$received"
}

# A signal that comes meanwhile ends the start: to process 1 it does nothing by itself.
trap 'exit 143' TERM INT

: > "$starting"
server=$(program server)
checker=$(program check-aof)
cli=$(program cli)
(write_acl)
own=$(printf %s "$ADDRESSES" | cut -d ' ' -f $((${POD##*-} + 1)))
retire_earlier_data
choose_master
write_conf
unset REDISCLI_AUTH STURDIS_PASSWORD EXPORTER_PASSWORD PREVIOUS_PASSWORD
if [ -n "$master" ]; then
  echo "copying the master, $master"
  (guard) &
  wait $! || set_aside damaged-replica # the master has it all
else
  (guard)
fi
rm -f "$starting"
exec "$server" "$own_conf" --aclfile "$acl_file"
