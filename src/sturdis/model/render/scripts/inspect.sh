# shellcheck shell=sh disable=SC2034,SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Run by `sturdis doctor` in the pod: prints its role, its holding, and its kept copies.
# With the argument `promote`, it first makes this server the user's choice.

cli=$(command -v redis-cli || command -v valkey-cli)
if [ "${1:-}" = promote ]; then
  : > "$chosen"
  [ -e "$starting" ] ||
    ask 127.0.0.1 "$server_port" config set replica-priority "$chosen_priority" > /dev/null
fi
if [ -s "$starting" ]; then
  echo waiting
  cat "$starting"
else
  state=$(ask 127.0.0.1 "$server_port" info)
  role=$(field "$state" role)
  echo "${role:-none}"
  holding_at 127.0.0.1 "$state"
fi
for path in "$data/former-master" "$data/damaged-replica" "$kept_copies"/[0-9]*; do
  [ ! -d "$path" ] || echo "$path"
done
