# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# The start of a sentinel. Its configuration is its own record of who is master, kept on the volume:
# only addresses of Services that were created anew, and the logins, are replaced.

# take_over_conf FILE: prints it as it is now.
take_over_conf() {
  awk -v addresses="$ADDRESSES" '
    BEGIN {
      split(addresses, address, " ")
      # A sentinel writes the password without quotes, even if it has several lines.
      for (n = split(ENVIRON["STURDIS_PASSWORD"], part, "\n"); n > 1; n--) spilled[part[n]] = 1
    }
    NR == FNR { if ($1 == "#" && $2 == "address") renewed[$4] = address[$3 + 1]; next }
    /^sentinel (auth-user|auth-pass|sentinel-user|sentinel-pass) / || ($0 in spilled) { next }
    { for (i = 1; i <= NF; i++) if ($i in renewed) $i = renewed[$i]; print }
  ' "$1" "$1"
  password=$(quoted "$STURDIS_PASSWORD")
  printf 'sentinel auth-user %s sturdis\n' "$master_name"
  printf 'sentinel auth-pass %s %s\n' "$master_name" "$password"
  printf 'sentinel sentinel-user sturdis\nsentinel sentinel-pass %s\n' "$password"
}

trap 'exit 143' TERM INT
server=$(program server)
umask 077
(write_acl)
retire_earlier_sentinel
mkdir -p "$data/sentinel"
known=$data/sentinel/sentinel.conf
first=${conf%/*}/sentinel-${POD##*-}.conf
# A sentinel writes its epoch after all logins: a file without it is empty, or cut off.
if grep -q '^sentinel current-epoch ' "$known" 2>/dev/null; then first=$known; fi
take_over_conf "$first" > "$known.new"
mv -f "$known.new" "$known"
unset REDISCLI_AUTH STURDIS_PASSWORD PREVIOUS_PASSWORD
exec "$server" "$known" --sentinel
