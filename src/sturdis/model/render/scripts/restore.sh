# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# A volume without data gets back what the archive has: the server replicates the archiver, which
# makes it a master when it has everything (data/restore/serving.py). Only then are the files put in place.
# With sentinels that happens only if all three volumes are lost.
# `prove` tries the same without a volume.

has_data() {
  for path in "$parts"/* "$parts"/.[!.]* "$data/$single_file" "$data/$snapshot" \
    "$data"/*/*.manifest; do
    [ ! -e "$path" ] || return 0
  done
  return 1
}

# ask_archive SECONDS WORD…: it knows the user of Sturdis, whose password is in no argument or log.
ask_archive() {
  seconds=$1
  shift
  if [ -n "$acl_file" ]; then
    REDISCLI_AUTH=$STURDIS_PASSWORD timeout "$seconds" "$cli" -h "$archive" -p "$archive_port" \
      --user "$archive_user" "$@" 2>&1
  else
    timeout "$seconds" "$cli" -h "$archive" -p "$archive_port" "$@" 2>&1
  fi
}

# ask_member ADDRESS PORT WORD…
ask_member() (
  to=$1 at=$2
  shift 2
  REDISCLI_AUTH=$STURDIS_PASSWORD timeout 2 "$cli" -h "$to" -p "$at" --user sturdis "$@" \
    2>/dev/null | tr -d '\r' | tr '\n' ' '
)

# What the other members of a Sentinel group show: `data` if a volume has survived, `empty` if none
# has, else `unknown`. A single server has no others.
other_members() {
  found=empty
  [ -n "$master_name" ] || { echo "$found" && return; }
  for address in ${ADDRESSES#* }; do
    case $(ask_member "$address" "$sentinel_port" sentinel master "$master_name") in
      *' config-epoch '[1-9]*) echo data && return ;; # it remembers a failover
    esac
    case $(ask_member "$address" "$server_port" info) in
      *:keys=* | *' number_of_libraries:'[1-9]*) echo data && return ;;
      *' loading:0 '*) ;;
      *) found=unknown ;;
    esac
  done
  echo "$found"
}

tell() {
  [ "$1" = "${said:-}" ] || printf 'waiting: the volume is empty, and %s\n' "$1"
  said=$1
}

# Returns when the data is to come from the archive, and exits if it is not. An archive that cannot
# be asked is no reason to start empty: the server would look healthy.
await_archive() {
  while :; do
    others=$(other_members)
    if [ "$others" = data ]; then
      echo "the volume is empty, and another server has the data"
      exit 0
    fi
    answer=$(ask_archive 10 ping) || answer="no answer from $archive:$archive_port: $answer"
    if [ "$answer" = PONG ]; then
      answer=$(ask_archive "$store_seconds" exists data) || answer="no answer from its store"
    fi
    case $answer:$others in
      0:*) echo "the volume is empty, and so is the archive: this is a new server" && exit 0 ;;
      1:empty) return ;;
      1:*) tell "another server does not answer; it may have newer data than the archive" ;;
      *) tell "the archive does not say what it has: $answer
its log tells more: $archive_log" ;;
    esac
    sleep 2
  done
}

login() {
  if [ -n "$acl_file" ]; then
    quoted=$(printf %s "$STURDIS_PASSWORD" | sed 's/[\\"]/\\&/g')
    printf 'masteruser %s\nmasterauth "%s"\n' "$archive_user" "$quoted"
  fi
}

is_master() {
  "$cli" -h 127.0.0.1 -p "$restore_port" info replication 2>/dev/null | grep -q '^role:master'
}

# A server that is writing its first file goes on until that is complete.
end_server() {
  while kill -TERM "$pid" 2>/dev/null; do sleep 1; done
  wait "$pid"
}

# replicate OPTION…: returns when the archiver has made the server a master.
replicate() {
  set -- "$@" --port "$restore_port" --replicaof "$archive" "$archive_port"
  if [ -n "$acl_file" ]; then
    (write_acl)
    set -- "$@" --aclfile "$acl_file"
  fi
  if grep -q '^tls-port ' "$conf"; then set -- "$@" --tls-port 0; fi
  login | "$server" "$conf" "$@" - &
  pid=$!
  until is_master; do
    kill -0 "$pid" 2>/dev/null || exit 1
    sleep 1
  done
}

restore() {
  echo "the volume is empty: getting back what the archive has"
  rm -rf "$work"
  mkdir "$work"
  replicate --dir "$work" --repl-timeout "$store_seconds"
  end_server
  mv "$work/${parts##*/}" "$data" # replaces an empty folder, and no other
  sync
  rm -rf "$work"
  echo "the data is back"
}

# Nothing is written. The archiver compares the server with the live one, and ends it if they differ.
# Else it stores its snapshot, and is silent until then. No name leads to such a server, so it
# announces its address.
prove() {
  replicate --replica-announce-ip "$POD_IP" --appendonly no --repl-diskless-load on-empty-db \
    --repl-diskless-sync yes --repl-timeout "$proof_seconds"
  end_server
  echo "the archive holds what the server has"
}

trap 'kill "${pid:-$$}" 2>/dev/null; exit 143' TERM INT

if [ "${1:-restore}" = restore ] && has_data; then exit 0; fi
server=$(program server)
cli=$(program cli)
if [ "${1:-restore}" = prove ]; then
  prove
  exit 0
fi
# Of a Sentinel group only the first pod is restored; the others copy it.
if [ -n "$master_name" ] && [ "${POD##*-}" != 0 ]; then exit 0; fi
await_archive
restore
