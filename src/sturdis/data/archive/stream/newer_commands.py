"""Translate commands replicated by Redis 7.4+ for the embedded server.

A command is only replicated if it changed something, so conditions such as IFNE are known to be
true and can be dropped. See docs/decisions/servers.md#newer-archives.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence

CommandArgs = Sequence[bytes]

SUPPORTED_COMMANDS = frozenset(
    b"""APPEND BITFIELD BITOP BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN COPY
    DECR DECRBY DEL DELIFEQ EVAL EVALSHA EXPIRE EXPIREAT FLUSHALL FLUSHDB FUNCTION GEOADD GEORADIUS
    GEORADIUSBYMEMBER GEOSEARCHSTORE GETDEL GETEX GETSET HDEL HEXPIRE HEXPIREAT HGETDEL HGETEX
    HINCRBY HINCRBYFLOAT HMSET HPERSIST HPEXPIRE HPEXPIREAT HSET HSETEX HSETNX INCR INCRBY
    INCRBYFLOAT LINSERT LMOVE LMPOP LPOP LPUSH LPUSHX LREM LSET LTRIM MOVE MSET MSETEX MSETNX
    PERSIST PEXPIRE PEXPIREAT PFADD PFCOUNT PFDEBUG PFMERGE PSETEX RENAME RENAMENX RESTORE RPOP
    RPOPLPUSH RPUSH RPUSHX SADD SCRIPT SDIFFSTORE SELECT SET SETBIT SETEX SETNX SETRANGE SINTERSTORE
    SMOVE SORT SPOP SREM SUNIONSTORE SWAPDB UNLINK XACK XADD XAUTOCLAIM XCLAIM XDEL XGROUP
    XREADGROUP XSETID XTRIM ZADD ZDIFFSTORE ZINCRBY ZINTERSTORE ZMPOP ZPOPMAX ZPOPMIN ZRANGESTORE
    ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE ZUNIONSTORE""".split()
)
"""Replicated commands supported by the embedded server, apart from some options."""

_UNSUPPORTED_TYPES = {
    **dict.fromkeys((b"ARDEL", b"ARDELRANGE", b"ARINSERT", b"ARMSET", b"ARRING"), "array"),
    **dict.fromkeys((b"ARSEEK", b"ARSET"), "array"),
    **dict.fromkeys((b"VADD", b"VREM", b"VSETATTR"), "vector set"),
    **dict.fromkeys((b"FT.SUGADD", b"FT.SUGDEL"), "suggestion dictionary"),
    b"BF": "Bloom filter",
    b"CF": "cuckoo filter",
    b"CMS": "count-min sketch",
    b"JSON": "JSON document",
    b"TDIGEST": "t-digest",
    b"TOPK": "top-k list",
    b"TS": "time series",
}
"""Maps command names or prefixes to the data types that the embedded server lacks."""

_KEY_TRIPLET_COMMANDS = (b"JSON.MSET", b"TS.MADD")

STREAM_SCRIPT = b"""
local key, action, policy = KEYS[1], ARGV[1], ARGV[2]
if redis.call('EXISTS', key) == 0 then return end
local groups = redis.call('XINFO', 'GROUPS', key)

local function pending(group, id)
  return redis.call('XPENDING', key, group, id, id, 1)[1]
end

local function is_unread(id)
  for _, group in ipairs(groups) do
    if #redis.call('XRANGE', key, id, group[8], 'COUNT', 1) == 0 then return true end
  end
end

local function may_delete(id)
  for _, group in ipairs(groups) do
    if policy == 'DELREF' then redis.call('XACK', key, group[2], id) end
    if policy == 'ACKED' and pending(group[2], id) then return false end
  end
  return policy ~= 'ACKED' or not is_unread(id)
end

if action == 'MAXLEN' or action == 'MINID' then
  local from, is_first = '-', true
  while action == 'MINID' or redis.call('XLEN', key) > tonumber(ARGV[3]) do
    local entry = redis.call('XRANGE', key, from, '+', 'COUNT', 1)[1]
    if not entry or (policy == 'ACKED' and is_unread(entry[1])) then break end
    local id = entry[1]
    if action == 'MINID' and #redis.call('XRANGE', key, ARGV[3], id, 'COUNT', 1) > 0 then break end
    if not may_delete(id) then is_first = false
    elseif is_first then redis.call('XTRIM', key, 'MAXLEN', redis.call('XLEN', key) - 1)
    else redis.call('XDEL', key, id) end
    from = '(' .. id
  end
  return
end

local group = ARGV[3]
for index = 6, #ARGV do
  local id = ARGV[index]
  if not id:find('-') then id = id .. '-0' end
  if action == 'XNACK' then
    local entry = pending(group, id)
    if entry or ARGV[5] == 'FORCE' then
      local count = ARGV[4]
      if count == '' then
        count = math.max(0, (entry and entry[4] or 0) - (policy == 'SILENT' and 1 or 0))
        count = string.format('%.0f', math.min(count, 2 ^ 62))
      end
      redis.call('XCLAIM', key, group, '', 0, id, 'TIME', 0, 'RETRYCOUNT', count, 'FORCE', 'JUSTID')
    end
  elseif (action == 'XDELEX' or redis.call('XACK', key, group, id) == 1) and may_delete(id) then
    redis.call('XDEL', key, id)
  end
end
"""
"""Emulates the stream commands whose effect depends on the consumer groups' state.

Its arguments are `MAXLEN|MINID policy threshold`, or `command policy group deliveries FORCE id...`.
"""

_STREAM_SCRIPT_ID = hashlib.sha1(STREAM_SCRIPT, usedforsecurity=False).hexdigest().encode()

_KEEP_REFERENCES = b"KEEPREF"
_POLICIES = (_KEEP_REFERENCES, b"DELREF", b"ACKED")
_MAX_DELIVERIES = b"%d" % ((1 << 63) - 1)

_STREAM_OPTIONS = {
    **dict.fromkeys((*_POLICIES, b"NOMKSTREAM"), 0),
    **dict.fromkeys((b"MAXLEN", b"MINID", b"LIMIT", b"IDMPAUTO"), 1),
    b"IDMP": 2,
}
"""Argument count for each XADD and XTRIM option."""

_SET_CONDITIONS = (b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE")
_SHARED_BIT_OPERATIONS = (b"AND", b"OR", b"XOR", b"NOT")


def translate(name: bytes, words: CommandArgs) -> Sequence[CommandArgs]:
    """Return equivalent commands for the embedded server. `name` is the upper-case name.

    Raises:
        ValueError, IndexError: The command cannot be translated.
    """
    if translation := _TRANSLATIONS.get(name):
        return translation(words)
    if name in SUPPORTED_COMMANDS:
        return (words,)
    raise ValueError("unknown command")


def is_known(name: bytes) -> bool:
    """Return whether the embedded server supports a command, at least after translation."""
    return name in SUPPORTED_COMMANDS or name in _TRANSLATIONS


def get_unsupported_type(name: bytes, words: CommandArgs) -> tuple[str, CommandArgs]:
    """Return (type, keys) if a command writes an unsupported type, otherwise ("", ())."""
    if name in SUPPORTED_COMMANDS or not (
        kind := _UNSUPPORTED_TYPES.get(name) or _UNSUPPORTED_TYPES.get(name.partition(b".")[0])
    ):
        return "", ()
    return kind, words[1::3] if name in _KEY_TRIPLET_COMMANDS else words[1:2]


def is_idempotency_command(name: bytes, words: CommandArgs) -> bool:
    """Return whether a command records idempotent messages or sets their retention."""
    if name == b"XADD":
        return not _parse_stream_options(words)[0].keys().isdisjoint((b"IDMP", b"IDMPAUTO"))
    return name in (b"XCFGSET", b"XIDMPRECORD")


def _translate_set(args: CommandArgs) -> Sequence[CommandArgs]:
    for index in range(3, len(args)):
        if args[index].upper() in _SET_CONDITIONS:
            return ((*args[:index], *args[index + 2 :]),)
    return (args,)


def _translate_msetex(args: CommandArgs) -> Sequence[CommandArgs]:
    end = 2 + 2 * int(args[1])
    expiry = [arg for arg in args[end:] if arg.upper() not in (b"NX", b"XX")]
    return [(b"SET", args[index], args[index + 1], *expiry) for index in range(2, end, 2)]


def _move_fields_last(args: CommandArgs) -> Sequence[CommandArgs]:
    """Move FIELDS to the end of a command such as HSETEX. Redis 8.4 accepts any order."""
    name = args[0].upper()
    start = [arg.upper() for arg in args].index(b"FIELDS", 2)
    end = start + 2 + int(args[start + 1]) * (2 if name == b"HSETEX" else 1)
    options = [*args[2:start], *args[end:]]
    if name != b"HSETEX":
        options.sort(key=lambda arg: not arg.isdigit())  # the time comes first
    supported = (arg for arg in options if arg.upper() not in (b"FNX", b"FXX"))
    return ((name, args[1], *supported, *args[start:end]),)


def _parse_stream_options(args: CommandArgs) -> tuple[dict[bytes, bytes], int]:
    """Parse XADD or XTRIM options. Return each one's last argument, and the next index."""
    options = {}
    index = 2
    while index < len(args) and (option := args[index].upper()) in _STREAM_OPTIONS:
        index += _STREAM_OPTIONS[option]
        if option in (b"MAXLEN", b"MINID") and args[index] in (b"=", b"~"):
            index += 1  # the server rewrites ~ to the exact threshold it used
        options[option] = args[index]
        index += 1
    return options, index


def _translate_xadd_or_xtrim(args: CommandArgs) -> Sequence[CommandArgs]:
    key = args[1]
    (options, end) = _parse_stream_options(args)
    entry = args[end:]
    if entry and entry[0] == b"*":  # no ID assigned: duplicate idempotent message
        return ()
    commands: list[CommandArgs] = [(b"XADD", key, *entry)] if entry else []
    policy = next((policy for policy in _POLICIES if policy in options), _KEEP_REFERENCES)
    for strategy in options.keys() & (b"MAXLEN", b"MINID"):
        if policy == _KEEP_REFERENCES:
            commands.append((b"XTRIM", key, strategy, options[strategy]))
        else:
            commands.append(_build_script_call(key, strategy, policy, options[strategy]))
    return commands


def _translate_entry_command(args: CommandArgs) -> Sequence[CommandArgs]:
    """Translate XDELEX, XACKDEL or XNACK. Options can appear before or after IDS."""
    name = args[0].upper()
    key = args[1]
    group, arguments = (b"", args[2:]) if name == b"XDELEX" else (args[2], args[3:])
    upper_args = [arg.upper() for arg in arguments]
    start = upper_args.index(b"IDS")
    end = start + 2 + int(arguments[start + 1])
    ids = arguments[start + 2 : end]
    options = upper_args[:start] + upper_args[end:]
    policy = options[0] if options else _KEEP_REFERENCES
    if name == b"XDELEX" and policy == _KEEP_REFERENCES:
        return ((b"XDEL", key, *ids),)
    deliveries = _MAX_DELIVERIES if policy == b"FATAL" else b""
    if b"RETRYCOUNT" in options:
        deliveries = options[options.index(b"RETRYCOUNT") + 1]
    force = b"FORCE" if b"FORCE" in options else b""
    return (_build_script_call(key, name, policy, group, deliveries, force, *ids),)


def _build_script_call(key: bytes, *arguments: bytes) -> CommandArgs:
    return (b"EVALSHA", _STREAM_SCRIPT_ID, b"1", key, *arguments)


def _translate_bitop(args: CommandArgs) -> Sequence[CommandArgs]:
    if args[1].upper() not in _SHARED_BIT_OPERATIONS:
        raise ValueError("unknown operation")
    return (args,)


def _translate_zset_store(args: CommandArgs) -> Sequence[CommandArgs]:
    if any(arg.upper() == b"COUNT" for arg in args[3 + int(args[2]) :]):
        raise ValueError("unknown aggregation")
    return (args,)


_TRANSLATIONS: Mapping[bytes, Callable[[CommandArgs], Sequence[CommandArgs]]] = {
    b"SET": _translate_set,
    b"DELEX": lambda args: ((b"DEL", args[1]),),
    b"MSETEX": _translate_msetex,
    b"BITOP": _translate_bitop,
    **dict.fromkeys((b"HPEXPIREAT", b"HSETEX"), _move_fields_last),
    **dict.fromkeys((b"XADD", b"XTRIM"), _translate_xadd_or_xtrim),
    **dict.fromkeys((b"XACKDEL", b"XDELEX", b"XNACK"), _translate_entry_command),
    **dict.fromkeys(
        (b"XCFGSET", b"XIDMPRECORD"), lambda _words: ()
    ),  # see `is_idempotency_command`
    **dict.fromkeys((b"ZINTERSTORE", b"ZUNIONSTORE"), _translate_zset_store),
}
