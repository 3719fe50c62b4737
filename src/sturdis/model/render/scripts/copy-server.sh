# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Copies this image's server with its libraries and their loader, so that it runs in another image.

server=$(command -v valkey-server || command -v redis-server) || {
  echo "neither valkey-server nor redis-server is in this image" >&2
  exit 1
}
mkdir -p "$folder/lib"
cp -L "$server" "$folder/redis-server"
loader=
# An image without ldd has glibc, whose loader lists them; a static program lists none.
for word in $(ldd "$server" 2>/dev/null || LD_TRACE_LOADED_OBJECTS=1 "$server" --version); do
  case $word in /*) cp -fL "$word" "$folder/lib/" ;; esac
  case $word in /*/ld-*) loader="$folder/lib/${word##*/} --library-path $folder/lib" ;; esac
done
# The other image's locale files may not suit this libc, and a server then refuses to start.
printf '#!/bin/sh\nLC_ALL=C exec %s %s "$@"\n' "$loader" "$folder/redis-server" > "$program"
chmod +x "$program"
"$program" --version
