# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# A volume from an earlier time with sentinels never counts: docs/move-or-scale.md#how-it-works

# ask_first_pod PORT WORD...: the reply in one line, or nothing.
ask_first_pod() {
  REDISCLI_AUTH=$STURDIS_PASSWORD timeout 2 "$(program cli)" -h "${ADDRESSES%% *}" \
    --user sturdis -p "$@" 2>/dev/null | tr -d '\r' | tr '\n' ' '
}

# Only the members of a group announce an address.
is_first_pod_alone() {
  announced=$(ask_first_pod "$server_port" config get replica-announce-ip)
  [ "$announced" = 'replica-announce-ip  ' ] || return 1
  case $(ask_first_pod "$server_port" role) in 'master '*) return 0 ;; esac
  return 1
}

# is_left_over COMMAND...: whether the first pod has run alone since this volume was written. If the
# command succeeds, the volume was handed over, and nothing starts on it until that is known.
is_left_over() {
  [ "${POD##*-}" != 0 ] || return 1
  told=''
  until is_first_pod_alone; do
    "$@" || return 1
    case $(ask_first_pod "$sentinel_port" sentinel master "$master_name") in
      *" down-after-milliseconds $suspended_down_after "*) return 1 ;;
      *' down-after-milliseconds '*) return 0 ;;
    esac
    [ -n "$told" ] || echo "waiting for ${POD%-*}-0: it was left as the only master"
    told=yes
    sleep 0.5
  done
}

# The data is kept, not replaced by the copy: in earlier-1, or the next free number.
retire_earlier_data() {
  [ -e "$parts" ] || [ -e "$handed_over" ] || return 0
  # A replica of the first pod that restarts again and again must not fill its volume with copies.
  if [ ! -e "$handed_over" ] && grep -qsF "replicaof ${ADDRESSES%% *} " "$data/redis.conf"; then
    return 0
  fi
  is_left_over test -e "$handed_over" || return 0
  if [ -e "$parts" ]; then
    period=1
    while [ -e "$data/earlier-$period" ]; do period=$((period + 1)); done
    mkdir -m 700 "$data/earlier-$period"
    mv "$parts" "$data/earlier-$period"
    echo "note: this volume's data is older than that of ${POD%-*}-0: kept in $data/earlier-$period"
  fi
  forget_group
}

retire_earlier_sentinel() {
  if [ -e "$data/sentinel" ] && is_left_over is_failover_suspended; then
    rm -rf "$data/sentinel"
  fi
}
