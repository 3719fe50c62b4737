# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Which server the image has.

know_server() {
  said=$("$server" --version)
  case $said in
    *'Redis server v='[0-9]*) product=redis ;;
    *'Valkey server v='[0-9]*) product=valkey ;;
    *)
      refuse server.unknown "$server is neither Redis nor Valkey" "--version says: $said" \
        "set engine.image to an image of Redis or Valkey, then sturdis apply"
      ;;
  esac
  version=${said#*server v=}
  version=${version%% *}
  minor=${version#*.}
  release=$((${version%%.*} * 1000 + ${minor%%.*}))
  [ "$release" -ge "$oldest_release" ] ||
    refuse server.too_old "$product $version is too old" \
      "before Redis 7.0 the append-only file was one file, repaired differently" \
      "set engine.image to Redis 7.0 or newer, or any Valkey, then sturdis apply"
}
