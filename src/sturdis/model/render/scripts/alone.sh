# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# The first start of a single server after a time with sentinels: docs/move-or-scale.md#how-it-works

# A single server takes a member's volume only if no other member can have newer jobs.
leave_sentinels() {
  if [ -e "$data/sentinel" ]; then
    if [ ! -e "$handed_over" ] || ! is_failover_suspended ||
      grep -qs '^replicaof ' "$data/redis.conf"; then
      refuse data.foreign "the volume at $data is that of one of several servers" \
        "another of them may have been master last, and have newer jobs" \
        "set topology: sentinel in the spec again, and follow docs/move-or-scale.md; or, if \
this one was master last, remove $data/sentinel: $offline"
    fi
    rm -rf "$data/sentinel.ended"
    mv "$data/sentinel" "$data/sentinel.ended"
    echo "note: this server was master of several, and runs alone from now on"
  fi
  rm -rf "$data/sentinel.ended"
  forget_group
}
