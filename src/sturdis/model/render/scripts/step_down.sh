# shellcheck shell=sh disable=SC2154 # model/render/hand_over.py assigns what is not assigned here
# A master makes one of `successors` master, and loses no write: docs/decisions/sentinel.md#hand-over

cli=$(command -v redis-cli || command -v valkey-cli)
export REDISCLI_AUTH="$STURDIS_PASSWORD"
# ask ADDRESS PORT COMMAND...: the replies. Each command is one argument.
ask() (
  address=$1 port=$2
  shift 2
  printf '%s\n' "$@" | timeout 2 "$cli" -h "$address" -p "$port" --user sturdis 2>&1 | tr -d '\r'
)
here() { ask 127.0.0.1 "$server_port" "$@"; }
# The successor's sentinel, since this pod's may have stopped already.
sentinel() { ask "$next" "$sentinel_port" "sentinel $*"; }
has_sentinel() { sentinel myid | grep -qxE '[0-9a-f]{40}'; }
fail() { echo "$1" >&2 && exit 1; }

here role | grep -qx master || exit 0
replicas=$(here 'info replication' | sed -n "s/^slave.*ip=\(.*\),port=$server_port,state=online.*/\1/p")
for next in $successors ''; do
  [ -n "$next" ] || fail 'no replica can take over'
  echo "$replicas" | grep -qxF "$next" && has_sentinel &&
    ask "$next" "$server_port" 'config get replica-priority' | grep -qx '[1-9][0-9]*' && break
done

clean_up() {
  sentinel debug info-period 10000
  ask "$next" "$server_port" "config set replica-priority $promotable"
  here 'client unpause'
}
trap '' HUP INT PIPE
trap 'clean_up > /dev/null' EXIT

# Sentinels promote the replica with the lowest priority, which they read only every 10 s.
ask "$next" "$server_port" "config set replica-priority $preferred" > /dev/null
sentinel debug info-period 100 > /dev/null
deadline=$(($(date +%s) + 12))
# Its FAILOVER would do nothing during an election that it is about to lose.
until ! sentinel master "$master_name" | grep -q failover_in_progress &&
  sentinel replicas "$master_name" | awk -v wanted="$next $preferred" '
  key == "ip" { ip = $0 }
  key ~ /-priority$/ && ip " " $0 == wanted { found = 1 }
  { key = $0 }
  END { exit !found }'; do
  has_sentinel || fail "the sentinel of $next has stopped"
  [ "$(date +%s)" -lt "$deadline" ] || fail "the sentinel of $next is not ready to promote its server"
  sleep 0.1
done
# A sentinel promotes no replica whose INFO is older than three periods.
sentinel debug info-period 10000 > /dev/null

# The pause outlasts FAILOVER, so that clients send their writes again instead of getting READONLY.
here "client pause $((3 * catch_up)) write" "failover to $next $server_port timeout $catch_up" > /dev/null
# FAILOVER waits for an acknowledgement, which a replica sends only once a second unless it is asked.
ask "$next" "$server_port" 'replconf getack *' > /dev/null 2>&1 & # it has no reply
while here 'info replication' | grep -qE '^master_failover_state:(waiting|failover)'; do sleep 0.02; done
here role | grep -qx slave || fail "$next did not catch up with the master"
here 'client kill type normal' 'config rewrite' > /dev/null
reply=$(sentinel failover "$master_name")
# On a slow machine the sentinel may have begun by itself, and it prefers the same replica.
case $reply in OK | INPROG*) ;; *) fail "the sentinel of $next: $reply" ;; esac
# Proxies accept a master at once when all other servers follow it.
for other in $replicas; do
  [ "$other" = "$next" ] || ask "$other" "$server_port" "replicaof $next $server_port" > /dev/null
done
sleep 2
here 'client kill type normal' 'client unpause' > /dev/null
