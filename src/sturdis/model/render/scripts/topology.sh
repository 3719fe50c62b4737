# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Volumes that were used with the other topology: docs/move-or-scale.md#how-it-works

handed_over=$data/handed-over
suspended_down_after=2000000000

is_failover_suspended() {
  grep -qs "^sentinel down-after-milliseconds .* $suspended_down_after\$" \
    "$data/sentinel/sentinel.conf"
}

# Removes what only a member of a group needs. The marker goes last, so that this can be repeated.
forget_group() {
  rm -rf "$data/redis.conf" "$data/received.rdb" "$data/held"
  rm -f "$handed_over"
}
