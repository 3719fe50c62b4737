# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: jobs-config
  namespace: queues
  labels:
    app.kubernetes.io/name: jobs
    app.kubernetes.io/managed-by: sturdis
data:
  redis.conf: |
    # Written by sturdis from the spec; edit the spec, not this file.

    # What the server listens on: this machine alone, unless it runs in a pod.
    # Source: redis.conf of Redis 7.0, NETWORK
    bind * -::*

    # BullMQ's clients expect 6379.
    # Source: IANA, service redis
    port 6379

    # Without a password it would refuse every other pod; who may connect is decided by the bind
    # above, by a password, or by a NetworkPolicy.
    # Source: docs/adr/0011
    protected-mode no

    # BullMQ's workers block on BZPOPMIN; an idle connection is a healthy one.
    # Source: BullMQ, Going to production
    timeout 0

    # Workers on a node that vanished are noticed after two minutes, not after ten.
    # Source: docs/adr/0008
    tcp-keepalive 60

    # Holds appendonlydir/, the append-only file in its parts, led by a manifest.
    # Source: Redis persistence guide, Append-only file
    dir /data

    # Every acknowledged write is in the append-only file: a killed process loses nothing while no
    # fsync runs.
    # Source: docs/adr/0008, docs/adr/0021
    appendonly yes

    # Every write waits for the disk: a power cut costs what the disk itself forgets.
    # Source: docs/adr/0008; spec persistence.fsync
    appendfsync always

    # Yes would stop fsyncing while a rewrite runs and widen the window without saying so.
    # Source: redis.conf of Redis 7.0, APPEND ONLY MODE
    no-appendfsync-on-rewrite no

    # The base as RDB: checksummed, compact, fast to load.
    # Source: docs/adr/0008
    aof-use-rdb-preamble yes

    # A mark per second of writes: tells people when; never used as an index.
    # Source: docs/adr/0008
    aof-timestamp-enabled yes

    # No RDB snapshots beside the append-only file: each would fork and copy again, and a failed one
    # would stop writes.
    # Source: docs/adr/0008
    save ""

    # Seconds that SIGTERM waits for lagging replicas; whoever stops the server waits longer.
    # Source: redis.conf of Redis 7.0, GENERAL
    shutdown-timeout 10

    # 256Mi of data in a limit of 512Mi: the rest is for copy-on-write during a rewrite. Without it
    # noeviction never acts and the kernel kills the server instead.
    # Source: docs/adr/0009; spec memory.limit, memory.maxmemory
    maxmemory 268435456

    # BullMQ's keys must never be evicted: at the limit writes are refused, not jobs dropped.
    # Source: BullMQ, Going to production; docs/adr/0008
    maxmemory-policy noeviction
  start.sh: |
    # Written by sturdis; edit the spec, not this file.
    # Before each start of the server: cuts off what an interrupted write left at the end
    # of the append-only file and keeps it beside, or refuses to start: docs/adr/0032.
    set -eu

    data='/data'
    parts='/data/appendonlydir'
    manifest='/data/appendonlydir/appendonly.aof.manifest'
    conf='/etc/redis/redis.conf'
    acl_file='/run/redis/users.acl'
    secret='redis-auth'
    single_file='appendonly.aof'
    snapshot='dump.rdb'
    cut_folder='cut'
    max_cut='1048576'
    annotation_bytes='1024'
    head_bytes='4096'
    tail_nuls='zero bytes, as a power cut leaves them'
    tail_open_transaction='a transaction without its EXEC'
    tail_torn_command='the beginning of a command'
    oldest_release='7000'
    rdb_of_releases='redis 7000 10 redis 7002 11 redis 7004 12 redis 8000 12 valkey 7002 11 valkey 8000 11 valkey 8001 11 valkey 9000 80 valkey 9001 80'
    newest_shared_rdb='11'
    exit_statuses='access=14 data=11 server=10'
    offline='kubectl -n queues scale statefulset jobs --replicas 0, mount its claim data-jobs-0 in a pod of your own, and scale to 1 afterwards'
    repair='sturdis repair (docs/repair.md, on Kubernetes)'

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
          "before Redis 7.0 the append-only file was one file, mended otherwise" \
          "set engine.image to Redis 7.0 or newer, or any Valkey, then sturdis apply"
    }

    # A password is never an argument of a program, nor printed: printf is the shell's own.
    add_user() {
      [ -n "$2" ] ||
        refuse access.no_password "the password of the user $1 is empty" \
          "a server with an empty password lets everyone in" \
          "give the Secret $secret a value for it, then delete the pod"
      digest=$(printf %s "$2" | sha256sum)
      printf 'user %s on #%s %s\n' "$1" "${digest%% *}" "$3" >> "$acl_file"
    }

    write_acl() {
      umask 077
      : > "$acl_file"
      add_user default "${REDISCLI_AUTH:-}" '~* &* +@all -flushall -flushdb -swapdb -debug -shutdown -replicaof -slaveof -failover -migrate -sync -psync -save -bgsave -keys -client|pause -module -config +config|get -acl +acl|whoami'
      add_user exporter "${EXPORTER_PASSWORD:-}" '%R~* resetchannels +ping +info +config|get +slowlog|get +slowlog|len +latency|latest +latency|histogram +client|setname +client|list +cluster|info +select +scan +type +strlen +pfcount +llen +scard +zcard +hlen +xlen +memory|usage +eval +evalsha'
      add_user sturdis "${STURDIS_PASSWORD:-}" '~* &* +@all'
    }

    # The kind and name of each file that the manifest names, or `!`, a line's number, and a problem.
    read_manifest() {
      length=$(stat -c %s "$manifest")
      tr '\000\t\r' '\001  ' < "$manifest" | awk -v size="$length" '
        function bad(problem) {
          print "!", NR, problem
          exit
        }
        { at += length($0) + 1 }
        length($0) <= 1023 && /^#/ { next }
        length($0) > 1023 || at > size || index($0, "\001") {
          bad("it is longer than 1024 bytes, cut off, or holds a zero byte")
        }
        /["\047]/ { bad("it holds quotes: this script reads plain names alone") }
        NF < 6 || NF % 2 { bad("it is not pairs of a key and a value, with file, seq and type") }
        {
          name = sequence = type = ""
          for (i = 1; i < NF; i += 2) {
            key = tolower($i)
            if (key == "file") name = $(i + 1)
            if (key == "seq") sequence = $(i + 1)
            if (key == "type") type = $(i + 1)
          }
          if (name == "" || sequence == "" || type == "") bad("file, seq or type is missing")
          if (name ~ /[\/\\]/) bad("the name of the file is a path")
          if (!match(sequence, /^[+-]?[0-9]+/)) bad("seq is not a number other than 0")
          number = substr(sequence, 1, RLENGTH) + 0
          if (!number) bad("seq is not a number other than 0")
          kind = substr(type, 1, 1)
          if (kind !~ /[bih]/) bad("type is none of b, h and i")
          if (kind == "b" && bases++) bad("it names a second base")
          if (kind == "i" && number <= last) bad("the sequence of the increments falls")
          if (kind == "i") last = number
          print kind, name
        }'
    }

    # Without a manifest a server starts empty: right where no server has written yet, and only there.
    refuse_other_forms() {
      if [ -e "$data/$single_file" ]; then
        refuse data.single_file "$data holds an append-only file of Redis before 7.0" \
          "$single_file is one file; since 7.0 it is several, led by a manifest" \
          "on a copy: redis-server --dir COPY --appendonly yes (it converts the file; end it with \
    SHUTDOWN), then put its appendonlydir into the volume: $offline"
      fi
      if [ -e "$data/$snapshot" ]; then
        refuse data.rdb_only "$data holds a snapshot and no append-only file" \
          "with appendonly yes a server does not load $snapshot: it would start empty" \
          "on a copy: redis-server --dir COPY; CONFIG SET appendonly yes, wait until INFO says \
    aof_rewrite_in_progress:0, SHUTDOWN, then put its appendonlydir into the volume: $offline"
      fi
      for path in "$parts"/* "$parts"/.[!.]*; do
        case ${path##*/} in temp-*) continue ;; esac
        [ -e "$path" ] || continue
        is_unfinished_start "$path" ||
          refuse data.manifest "$parts holds an append-only file without its manifest" \
            "${manifest##*/} is missing beside ${path##*/}: a server would start empty and write into \
    it" "put it back, or $repair; or move these files away to start empty: $offline"
      done
    }

    # A first start that was interrupted leaves an empty file, or an RDB with nothing in it.
    is_unfinished_start() {
      [ -f "$1" ] || return 1
      [ -s "$1" ] || return 0
      od -A n -v -t u1 -N "$head_bytes" "$1" | awk -v format="$(format_of "$1")" '
        function string(at) {
          if (byte[at] == 192 || byte[at] == 193) return at + byte[at] - 190
          if (byte[at] == 194) return at + 5
          return at < count && byte[at] < 64 ? at + 1 + byte[at] : count
        }
        { for (i = 1; i <= NF; i++) byte[count++] = $i }
        END {
          at = format == "" ? count : 9
          while (at < count && byte[at] == 250) at = string(string(at + 1))
          exit !(at < count && byte[at] == 255)
        }'
    }

    # The first bytes of an RDB, as REDIS0012 or VALKEY080; nothing for what is none.
    format_of() {
      format=$(head -c 9 "$1" | tr '\000\n' '\001\001')
      case $format in
        REDIS[0-9][0-9][0-9][0-9] | VALKEY[0-9][0-9][0-9]) printf '%s\n' "$format" ;;
      esac
    }

    refuse_base() {
      format=$(format_of "$1")
      case $format:$1 in
        :*.rdb)
          refuse data.corrupt "the base $1 is damaged" \
            "it does not begin as an RDB does; emptied, it would load as if it held nothing" \
            "put it back from a copy of the folder, or $repair: $offline"
          ;;
        :*) return ;;
        VALKEY*) writer=valkey number=${format#VALKEY} ;;
        *) writer=redis number=${format#REDIS} ;;
      esac
      reads "$writer" "$number" ||
        refuse data.newer_server "$product $version cannot read the append-only file in $parts" \
          "its base is of the format $format, which a newer or other server wrote" \
          "set engine.image to the $writer that wrote it or a newer one, then sturdis apply"
    }

    # Whether the server reads an RDB: by its magic and number, and the table of releases.
    reads() {
      newest=0 last=0
      # shellcheck disable=SC2086 # a table of words
      set -- "$1" "$2" $rdb_of_releases
      magic=$1 number=$2
      shift 2
      while [ $# -gt 0 ]; do
        if [ "$1" = "$product" ]; then
          last=$2
          if [ "$release" -ge "$2" ] && [ "$3" -gt "$newest" ]; then newest=$3; fi
        fi
        shift 3
      done
      if [ "$product" = redis ]; then
        [ "$magic" = redis ] || return 1
        [ "$release" -le "$last" ] || return 0
      elif [ "$magic" = valkey ]; then
        [ "$release" -le "$last" ] || return 0
      elif [ "$newest" -gt "$newest_shared_rdb" ]; then
        newest=$newest_shared_rdb
      fi
      [ "$number" -le "$newest" ]
    }

    # judge SIZE: reads bytes, the zero bytes as 1 and the bytes 1 as 2, and prints what they are, how
    # many of them are whole units, and where the first byte stands that does not fit.
    judge() {
      awk -v size="$1" '
        function fits(sign, most,    rest, digits) {  # bytes of the line in `*COUNT CR`, `$LENGTH CR`
          if (substr($0, 1, 1) != sign) return 0
          rest = substr($0, 2, most + 1)
          if (match(rest, /^[1-9][0-9]*/)) digits = RLENGTH > most ? most : RLENGTH
          else if (sign == "$" && substr(rest, 1, 1) == "0") digits = 1
          else return 1
          number = substr(rest, 1, digits) + 0
          return 1 + digits + (substr($0, digits + 2, 1) == "\r")
        }
        function is_line(sign, most,    fit) {
          fit = fits(sign, most)
          if (fit == length($0) && ended && substr($0, fit, 1) == "\r") return 1
          if (fit < length($0) || ended) misfit(fit)
          return 0
        }
        function misfit(here) {
          fault = at + here
          only_nuls = 1
          still_nuls(here)
        }
        function still_nuls(here) {
          if (ended || substr($0, here + 1) !~ "^\001*$") only_nuls = 0
          if (!only_nuls) exit
        }
        function annotation(    zero) {
          zero = index($0, "\001")
          if (!zero || zero > 1023) zero = 1023  # servers read 1023 bytes of a line, its end included
          if (length($0) >= zero || !ended) {
            if (length($0) >= zero) misfit(zero - 1)
            return
          }
          if (open && stamped < 0) stamped = at
          whole()
        }
        function whole() {
          if (!open) safe = at + length($0) + 1
        }
        function looks_like_a_command() {  # how one begins behind another: CRLF, then these two lines
          if (star >= 0 && ended && /^\$[0-9]+\r$/ && length($0) <= 21 && inside < 0) inside = star
          star = -1
          if (after_crlf && ended && /^\*[1-9][0-9]*\r$/ && length($0) <= 12) star = at
          after_crlf = ended && /\r$/
        }
        function argument(    here) {
          looks_like_a_command()
          if (length($0) + ended <= need) {
            need -= length($0) + ended
            return
          }
          here = need
          if (first && here == number && here <= 5) name = toupper(substr($0, 1, here))
          if (here < length($0) && substr($0, here + 1, 1) == "\r") here++
          else if (here < length($0) || ended) return misfit(here)
          if (here < length($0)) return misfit(here)
          if (!ended) return
          in_argument = first = 0
          inside = star = -1
          if (!--missing) command()
        }
        function command() {
          if (name == "MULTI" || name == "EXEC") {
            if (open == (name == "MULTI")) {
              fault = begun
              only_nuls = 0
              exit
            }
            open = !open
            stamped = -1
          }
          whole()
        }
        BEGIN {
          at = open = safe = 0
          fault = stamped = inside = star = -1
        }
        {
          ended = at + length($0) < size
          if (fault >= 0) still_nuls(0)
          else if (in_argument) argument()
          else if (missing) {
            if (is_line("$", 19)) {
              need = number
              in_argument = after_crlf = 1
            }
          }
          else if (substr($0, 1, 1) == "#") annotation()
          else if (is_line("*", 10)) {
            missing = number
            begun = at
            first = 1
            name = ""
          }
          at += length($0) + ended
        }
        END {
          odd = fault < 0 ? size : fault
          if (stamped >= 0) { kind = "corrupt"; odd = stamped }
          else if (fault >= 0) kind = only_nuls ? "nuls" : "corrupt"
          else if (missing && inside >= 0) { kind = "corrupt"; odd = inside }
          else if (safe == size) kind = "none"
          else kind = open ? "open_transaction" : "torn_command"
          printf "%s %.0f %.0f\n", kind, safe, odd
        }'
    }

    # Everything is looked at before anything is changed. Interrupted at any point and run again, it
    # does the rest: bytes are kept and on the disk before they are cut.
    guard() {
      if ! [ -d "$data" ] || ! [ -w "$data" ]; then
        refuse data.not_writable "the data folder $data cannot be written" \
          "it is missing, or of another user than $(id -u)" \
          "see that fsGroup is that of the image's user, and that the volume is mounted"
      fi
      know_server
      cut=
      if [ -e "$manifest" ]; then
        judge_files
      else
        refuse_other_forms
      fi
      remove_stale
      if [ -n "$cut" ]; then cut_off; fi
    }

    judge_files() {
      [ -s "$manifest" ] || refuse_manifest "line 1: the manifest is empty"
      files=$(read_manifest)
      case $files in
        *'! '*)
          problem=${files##*'! '}
          refuse_manifest "line ${problem%% *}: ${problem#* }"
          ;;
      esac
      set -f
      # shellcheck disable=SC2086 # a kind and a name each, neither with a blank in it
      set -- $files
      set +f
      base='' increments='' missing=''
      while [ $# -gt 0 ]; do
        case $1 in
          b) base=$2 ;;
          i) increments="$increments $2" ;;
        esac
        [ "$1" = h ] || [ -f "$parts/$2" ] || missing="$missing $2"
        shift 2
      done
      [ -z "$missing" ] ||
        refuse data.missing_file "$parts lacks what its manifest names" \
          "missing:$missing; no server loads the rest without it" \
          "put it back from a copy of the folder, or $repair: $offline"
      [ -z "$base" ] || refuse_base "$parts/$base"
      set -f
      # shellcheck disable=SC2086 # names without blanks
      set -- $increments
      set +f
      while [ $# -gt 0 ]; do
        judge_increment "$parts/$1" $#
        shift
      done
    }

    refuse_manifest() {
      refuse data.manifest "the manifest $manifest cannot be read" "$1" \
        "mend that line: 'file NAME seq NUMBER type b' for the base, 'type i' for each increment, in \
    the order of their numbers: $offline"
    }

    # judge_increment FILE REMAINING: sets what is to be cut, or refuses. REMAINING is 1 for the last.
    judge_increment() {
      file=$1
      size=$(stat -c %s "$file")
      good=0
      case $(head -c 1 "$file") in
        '*' | '#') ask_checker ;;
      esac
      [ "$good" -lt "$size" ] || return 0
      behind=$((size - good))
      found=$(tail -c "$behind" "$file" | tr '\000\001' '\001\002' | judge "$behind")
      # shellcheck disable=SC2086 # three words
      set -- "$2" $found
      tail=$2 odd=$((good + $4)) good=$((good + $3))
      case $tail in
        none) return 0 ;;
        nuls) means=$tail_nuls ;;
        open_transaction) means=$tail_open_transaction ;;
        torn_command) means=$tail_torn_command ;;
        *) uncuttable data.corrupt "no interrupted write explains what follows" ;;
      esac
      [ "$1" -eq 1 ] ||
        uncuttable data.torn_earlier "it ends with $means, and no server loads the files after it"
      [ $((size - good)) -le "$max_cut" ] ||
        uncuttable data.long_tail "more than $max_cut bytes are not cut unasked: $means"
      cut=$file
    }

    # Where the last whole unit ends, by the server's own checker; it never changes the file here. To it
    # an annotation without its end is whole, and to servers too: they would append to it.
    ask_checker() {
      said=$("$checker" "$file" 2>&1) || :
      good=${said##*ok_up_to=}
      good=${good%%,*}
      case $good in
        '' | *[!0-9]*) good=0 ;;
      esac
      [ "$good" -gt 0 ] || return 0
      start=$((good > annotation_bytes ? good - annotation_bytes : 0))
      torn=$(dd if="$file" bs=1 skip="$start" count="$((good - start))" 2>/dev/null |
        tr '\000' '\001' | awk -v size="$((good - start))" '
          { at += length($0) + 1 }
          END { print (at > size ? length($0) : 0) }')
      good=$((good - torn))
    }

    uncuttable() {
      follow=$((size - good))
      why=$2
      [ "$odd" -ge "$size" ] || why="$why; the first byte that does not fit is $odd"
      refuse "$1" "$file is whole up to byte $good, and $follow bytes follow" "$why" \
        "$repair shows what of it can be kept, and asks; or copy the folder and lose what follows with \
    truncate -c -s $good '$file': $offline"
    }

    # What a rewrite or snapshot writes before it renames it: no server removes what another left.
    # temp-appendonly.aof.incr stays: it can be the only copy of writes.
    remove_stale() {
      for path in "$data"/temp-rewriteaof-*.aof "$data"/temp-*.rdb "$data"/temp-*.manifest \
        "$parts"/temp-rewriteaof-*.aof "$parts"/temp-*.rdb "$parts"/temp-*.manifest; do
        if [ -f "$path" ]; then
          rm -f "$path"
          echo "mended: removed $path, which no server uses any more"
        fi
      done
    }

    cut_off() {
      excess=$((size - good))
      keep_and_cut ||
        refuse data.not_writable "the data folder $data cannot be written" \
          "the end of $cut could not be kept in $beside and cut: see above" \
          "see that the volume has $excess bytes left, and whose it is"
      echo "mended: cut $excess bytes off $cut at byte $good: $means; they are kept in $kept"
    }

    keep_and_cut() {
      umask 077
      beside=$data/$cut_folder name=${cut##*/}.$good number=1
      mkdir -p "$beside" || return
      digest=$(tail -c "$excess" "$cut" | sha256sum)
      kept=$beside/$name
      while [ -e "$kept" ] && [ "$(sha256sum < "$kept")" != "$digest" ]; do
        number=$((number + 1))
        kept=$beside/$name-$number
      done
      if ! [ -e "$kept" ]; then # else kept by a run that was interrupted
        tail -c "$excess" "$cut" > "$beside/$name.new" || return
        on_disk "$beside/$name.new"
        [ "$(sha256sum < "$beside/$name.new")" = "$digest" ] || return
        mv -f "$beside/$name.new" "$kept" || return
        on_disk "$beside"
        on_disk "$data"
      fi
      truncate -s "$good" "$cut" || return
      on_disk "$cut"
    }

    # A sync that takes no name forces all there is.
    on_disk() {
      sync "$1" 2>/dev/null || sync
    }

    # A signal that comes meanwhile ends the start: to process 1 it does nothing by itself.
    trap 'exit 143' TERM INT

    server=$(program server)
    checker=$(program check-aof)
    if [ -n "$acl_file" ]; then (write_acl); fi
    unset REDISCLI_AUTH STURDIS_PASSWORD EXPORTER_PASSWORD
    (guard)
    if [ -n "$acl_file" ]; then set -- --aclfile "$acl_file"; fi
    exec "$server" "$conf" "$@"
  probe.sh: |
    # Written by sturdis; edit the spec, not this file.
    # Is the server alive, is it ready? docs/adr/0033 of Sturdis says why it asks so.
    port=6379
    seconds=4
    ready_replies='PONG MISCONF BUSY'

    # Exit status 0: alive, or ready. What was answered is printed, for `kubectl describe pod`.

    LC_ALL=C
    export LC_ALL
    wanted=${1:-}
    case $wanted in
      alive | ready) ;;
      *)
        echo 'usage: sh probe.sh alive|ready' >&2
        exit 2
        ;;
    esac
    cli=$(command -v redis-cli || command -v valkey-cli) || {
      echo 'neither redis-cli nor valkey-cli is in this image' >&2
      exit 1
    }

    # A server that hangs lets its client hang. The time ends before the kubelet's own, so that the
    # reason is still told. The password is read from REDISCLI_AUTH by the client itself.
    status=0
    said=$(timeout "$seconds" "$cli" -h 127.0.0.1 -p "$port" ping 2>&1) || status=$?
    printf '%s\n' "${said:-no reply within $seconds s}"
    last=${said##*
    }

    for reply in $ready_replies; do
      case $last in
        "$reply" | "$reply "*) exit 0 ;;
      esac
    done
    [ "$wanted" = alive ] || exit 1

    # Any answer is a sign of life. The client ends with 0 when it has one, whichever it is; a server
    # that hangs up after refusing the password gave one too.
    case $said in
      '') exit 1 ;;
      *'AUTH failed: '*) exit 0 ;;
    esac
    exit "$status"
  queues.lua: |
    #!lua flags=no-writes
    -- Written by sturdis from monitoring.queues; edit the spec, not this file.
    local queues = {
      "mails",
    }
    local parts = {wait = "LLEN", prioritized = "ZCARD", paused = "LLEN"}
    local waiting = {}
    for _, queue in ipairs(queues) do
      local jobs = 0
      for part, count in pairs(parts) do
        local length = redis.pcall(count, "bull:" .. queue .. ":" .. part)
        -- a key of another type is no queue's
        if type(length) == "number" then jobs = jobs + length end
      end
      waiting[#waiting + 1] = queue
      waiting[#waiting + 1] = tostring(jobs)
    end
    return waiting
