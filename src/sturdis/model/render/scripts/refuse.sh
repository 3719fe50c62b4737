# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# How a start is refused.

# refuse CODE WHAT WHY DO
refuse() {
  printf 'error[%s]: %s\nwhy: %s\ndo:  %s\n' "$1" "$2" "$3" "$4" >&2
  for status in $exit_statuses; do
    case $status in "${1%%.*}="*) exit "${status#*=}" ;; esac
  done
  exit 1
}

program() {
  command -v "valkey-$1" || command -v "redis-$1" ||
    refuse server.missing "no server to run was found" \
      "neither valkey-$1 nor redis-$1 is in this image" \
      "set engine.image to an image of Redis or Valkey, then sturdis apply"
}
