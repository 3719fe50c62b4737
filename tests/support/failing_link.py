"""A connection on which one command of a Lua script fails."""

from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply
from tests.support.servers import LOOPBACK

FAILING = """
local server, sent = redis, 0
local GROWS = " HSET LINSERT LPUSH LSET RPOPLPUSH RPUSH SADD SET XADD ZADD "
local function pcall_(name, ...)
  sent = sent + 1
  if sent == AT then server.call("SET", "reached", 1) end
  if FAULT == "refused" and sent == AT then return {err = "ERR refused"} end
  if FAULT == "broken" and sent == AT then error("broken") end
  if FAULT == "full" and sent >= AT and GROWS:find(" " .. name .. " ", 1, true) then
    return {err = "ERR Out of memory"}
  end
  return server.pcall(name, ...)
end
local function call_(...)
  local reply = pcall_(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end
local redis = setmetatable({call = call_, pcall = pcall_}, {__index = server})
"""


class FailingConnection(RedisConnection):
    """A stand-in for a server that fails at one command of each script with jobs.

    `fault` selects the failure: "refused" rejects the command, "broken" aborts the script, and
    "full" rejects every later command that needs memory, as Dragonfly 1.40 does.
    """

    def __init__(self, port, fault, at):
        self._prelude = f"local FAULT, AT = '{fault}', {at}{FAILING}".encode()
        super().__init__(Address(LOOPBACK, port))

    def call(self, *args):
        if args[0] == "EVALSHA" and "begin" not in args:
            return ErrorReply("NOSCRIPT")
        if args[0] == "EVAL" and "begin" not in args:
            return super().call("EVAL", self._prelude + args[1], *args[2:])
        return super().call(*args)
