# shellcheck shell=sh disable=SC2034,SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Questions to the servers of the other pods.

# ask ADDRESS PORT WORD...: the reply, or nothing.
ask() {
  (
    to=$1 at=$2
    shift 2
    export REDISCLI_AUTH="$STURDIS_PASSWORD"
    timeout 2 "$cli" -h "$to" -p "$at" --user sturdis "$@" 2>/dev/null | tr -d '\r'
  ) || :
}

# field INFO NAME
field() {
  printf '%s\n' "$1" | sed -n "s/^$2://p"
}

# stamp_at ADDRESS: its stamp, if it has one. Fails without an answer, which is not "no stamp".
stamp_at() (
  listing=$(printf 'function list libraryname %s withcode\nping\n' "$library" |
    ask "$1" "$server_port")
  case $listing in *PONG) printf '%s\n' "$listing" | find_stamp ;; *) return 1 ;; esac
)

# holding_at ADDRESS INFO: what its start script found in its files, unless it has moved on since.
holding_at() (
  if [ "$(field "$2" loading)" != 0 ] || ! stamp=$(stamp_at "$1") ||
    ! ident=$(ask "$1" "$server_port" config get syslog-ident | grep .); then
    echo 'unseen 0 0 0 0 0 0'
    return
  fi
  found=$(echo "$ident" | sed -n 's/^holds-//p' | tr - ' ')
  case $2 in *:keys=*) has_keys=1 ;; *) has_keys='' ;; esac
  # shellcheck disable=SC2086 # five words, and seven
  set -- ${stamp:-0 0 0 0 0} ${found:-empty 0 0 0 1 0 0}
  if [ "$1 $2" = "$7 $8" ] && [ "$6$has_keys" != empty1 ]; then
    shift 5
    echo "$*"
  else
    echo "whole $1 $2 0 0 0 $3"
  fi
)

# survey HOLDING: looks at the other servers; HOLDING is this one's. Sets
#   holdings    a line for each pod
#   unseen      a server that does not answer, or still loads
#   successor   a server that is master, or that the user has chosen
#   candidates  ADDRESS,TERM,SEQUENCE of each replica that the sentinels may promote
survey() {
  holdings='' unseen='' successor='' candidates=''
  # shellcheck disable=SC2016 # awk's fields
  as_candidate='$2 != "unseen" { print $1 "," $3 "," $4 }'
  for address in $ADDRESSES; do
    holding=$1
    if [ "$address" != "$own" ]; then
      answer=$(ask "$address" "$server_port" info)
      holding=$(holding_at "$address" "$answer")
      case $(field "$answer" role):$(field "$answer" slave_priority) in
        master:* | *:"$chosen_priority") successor=$address ;;
        *:0) ;;
        *) candidates="$candidates $(echo "$address $holding" | awk "$as_candidate")" ;;
      esac
      # shellcheck disable=SC2034 # only the start script reads it
      case $holding in unseen*) unseen=$address ;; esac
    fi
    holdings="$holdings$holding
"
  done
}

# Takes their candidacy from replicas that are behind a server with whole data: sentinels compare
# only those that have not restarted. Succeeds if a candidate remains.
drop_stale_candidates() {
  top=$(printf %s "$holdings" | awk '
    $1 == "whole" { sub(/[.].*/, "", $7); at[NR] = $2 "," $3; of[NR] = $7; sharing[$7]++ }
    # a shared lineage goes first
    END { for (n in at) print (sharing[of[n]] > 1) "," at[n] }' |
    sort -t , -k 1,1n -k 2,2n -k 3,3n | tail -n 1)
  top=${top#*,}
  remains=1
  for candidate in $candidates; do
    if [ "${candidate#*,}" = "$top" ]; then
      remains=0
    else
      echo "${candidate%%,*} is behind another server, and may not be promoted"
      ask "${candidate%%,*}" "$server_port" config set replica-priority 0 > /dev/null
    fi
  done
  return "$remains"
}

# address_of NUMBER
address_of() {
  echo "$ADDRESSES" | awk -v number="$1" '{ print $(number + 1) }'
}
