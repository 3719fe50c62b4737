"""Reads and compares all keys of a database, without the product's readers."""

import json
from typing import Any, NamedTuple

PREFIX = "bull:"
STATES = (
    "wait",
    "paused",
    "active",
    "prioritized",
    "delayed",
    "waiting-children",
    "failed",
    "completed",
)
HOUR_MS = 3_600_000

_READ = """
local reads = {string = {"GET"}, hash = {"HGETALL"}, set = {"SMEMBERS"}, list = {"LRANGE", 0, -1},
  zset = {"ZRANGE", 0, -1, "WITHSCORES"}, stream = {"XRANGE", "-", "+"}}
local found = {}
for _, key in ipairs(redis.call("KEYS", "*")) do
  local kind = redis.call("TYPE", key).ok
  local value = redis.call(reads[kind][1], key, unpack(reads[kind], 2))
  found[key] = {kind, redis.call("PTTL", key), value}
end
return cjson.encode(found)
"""


class Keys(dict):
    """Values by key, without the prefix. An expiry is listed as `KEY expires`, in hours."""

    def find_state(self, job):
        """Return the state key of a job such as `a:1` and its score, or None."""
        queue, _, job_id = job.partition(":")
        for state in STATES:
            members = self.get(f"{queue}:{state}", ())
            if job_id in members:
                return (
                    ("wait", None)
                    if state in STATES[:2]
                    else (state, state != "active" and members[job_id])
                )
        return None

    def list_ids(self, queue, state):
        """Return the IDs in a state, in the order in which they run or have finished."""
        if state != "waiting":
            return [*self.get(f"{queue}:{state}", ())]
        entries = [*self.get(f"{queue}:wait", ()), *self.get(f"{queue}:paused", ())]
        return [entry for entry in reversed(entries) if not entry.startswith("0:")]

    def list_jobs(self):
        return sorted(
            key
            for key, value in self.items()
            if isinstance(value, dict) and {"timestamp", "opts"} <= value.keys()
        )

    def read_json(self, job, field):
        return json.loads(self.get(job, {}).get(field, "{}"))

    def is_awaited(self, job):
        parent = self.get(job, {}).get("parentKey", "").removeprefix(PREFIX)
        return PREFIX + job in self.get(f"{parent}:dependencies", ())


class Difference(NamedTuple):
    key: str
    field: str | None
    """The field of a hash, or the member of a set."""
    ours: Any
    reference: Any

    @property
    def queue(self):
        return self.key.partition(":")[0]

    @property
    def part(self):
        return self.key.partition(":")[2]

    def __str__(self):
        ours, reference = self.ours, self.reference
        while self.part == "events" and ours and reference and ours[0] == reference[0]:
            ours, reference = ours[1:], reference[1:]
        return f"{self.key} [{self.field}] is {ours!r:.300}, expected {reference!r:.300}"


def _pair(values):
    return dict(zip(values[::2], values[1::2], strict=True))


def read_keys(conn):
    keys = Keys()
    decoders = {
        "hash": _pair,
        "zset": lambda values: {member: float(score) for member, score in _pair(values).items()},
        "set": lambda values: dict.fromkeys(values, True),
        "stream": lambda entries: [_pair(fields) for _id, fields in entries],
    }
    reply = conn.call("EVAL", _READ, 0).decode(errors="surrogateescape")
    for key, (kind, ttl_ms, value) in json.loads(reply).items():
        name = key.removeprefix(PREFIX)
        keys[name] = decoders[kind](value) if kind in decoders else value
        if ttl_ms > 0:
            keys[f"{name} expires"] = round(ttl_ms / HOUR_MS)
    return keys


def iter_differences(ours, reference):
    for key in sorted({*ours, *reference}):
        actual, expected = ours.get(key), reference.get(key)
        if actual == expected:
            continue
        if isinstance(actual or {}, dict) and isinstance(expected or {}, dict):
            actual, expected = actual or {}, expected or {}
            for field in sorted({*actual, *expected}):
                if actual.get(field) != expected.get(field):
                    yield Difference(key, field, actual.get(field), expected.get(field))
        else:
            yield Difference(key, None, actual, expected)
