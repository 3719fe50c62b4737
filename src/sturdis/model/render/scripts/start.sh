# shellcheck shell=sh disable=SC2034,SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# The start of the only server: the guard, then the server.

# A signal that comes meanwhile ends the start: to process 1 it does nothing by itself.
trap 'exit 143' TERM INT

server=$(program server)
checker=$(program check-aof)
if [ -n "$acl_file" ]; then (write_acl); fi
unset REDISCLI_AUTH STURDIS_PASSWORD EXPORTER_PASSWORD PREVIOUS_PASSWORD
leave_sentinels
(guard)
if [ -n "$acl_file" ]; then set -- "$@" --aclfile "$acl_file"; fi
exec "$server" "$conf" "$@"
