# shellcheck shell=sh disable=SC2154 # model/render/pod_scripts.py assigns what is not assigned here
# Part of the probe where there are several servers: a replica is ready once it has all data, and a
# sentinel once it can promote one together with others.

# Until it has written them too, sentinels do not promote it: docs/decisions/sentinel.md#who-is-master
as_sturdis() {
  REDISCLI_AUTH=$STURDIS_PASSWORD timeout 2 "$cli" -h 127.0.0.1 -p "$port" --user sturdis "$@" 2>&1
}
if [ "$wanted" = alive ] && [ "$port" = "$server_port" ] && [ -e "$starting" ]; then
  echo 'the start script runs, and its log says what it waits for'
  exit 0
fi
# A sentinel whose connection was refused once can spin from then on: docs/decisions/sentinel.md#addresses
pauses() { sed -n 's/^voluntary_ctxt_switches:[^0-9]*//p' /proc/1/status 2>/dev/null || true; }
# in hundredths of a second
used() {
  sed 's/.*) //' /proc/1/stat 2>/dev/null | {
    read -r _ _ _ _ _ _ _ _ _ _ _ user system _ || true
    echo "$((${user:-0} + ${system:-0}))"
  }
}
if [ "$wanted" = alive ] && [ "$port" != "$server_port" ]; then
  paused=$(pauses)
  busy=$(used)
  sleep 1
  # a kernel that does not count them says 0, or nothing
  if [ "${paused:-0}" != 0 ]; then
    paused=$(($(pauses) - paused))
    busy=$(($(used) - busy))
    # One that is well pauses after a few milliseconds at the most. On a busy machine one that spins
    # gets less than a whole CPU, and pauses now and then.
    if [ "$busy" -ge 10 ] && [ "$paused" -lt "$busy" ]; then
      echo "it never rests: redis/redis#9956"
      exit 1
    fi
  fi
fi
if [ "$wanted" = ready ] && [ "$port" != "$server_port" ]; then
  agreed=$(as_sturdis sentinel ckquorum "$master_name") || true
  case $agreed in
    OK*) exit 0 ;;
  esac
  echo "too few other sentinels: $agreed"
  exit 1
fi
if [ "$wanted" = ready ]; then
  state=$(as_sturdis info | tr -d '\r') || true
  # The pod of a single server, which is about to be replaced, runs this probe too.
  if [ -n "${POD:-}" ]; then do_duties || true; fi
  case $state in
    *role:slave*master_link_status:up*slave_priority:0*)
      case $state in
        *aof_rewrite_in_progress:1* | *aof_rewrite_scheduled:1*)
          echo 'the copy of the master is not on the disk yet'
          exit 1
          ;;
      esac
      as_sturdis config set replica-priority "$promotable"
      rm -f "$received"
      ;;
    *role:slave*master_link_status:up*) ;;
    *role:slave*)
      echo 'it has not copied the master yet, or lost it'
      exit 1
      ;;
  esac
fi
