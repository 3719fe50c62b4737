"""Reads what the queues of a server contain, without Sturdis' model of their keys."""

import json
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

READ_ALL = """
local commands = {
  hash = {'HGETALL'}, list = {'LRANGE', 0, -1}, set = {'SMEMBERS'}, string = {'GET'},
  zset = {'ZRANGE', 0, -1, 'WITHSCORES'},
}
local keys = {}
for _, key in ipairs(redis.call('KEYS', '{p*')) do
  local kind = redis.call('TYPE', key).ok
  local command = commands[kind]
  if command then keys[key] = {kind, redis.call(command[1], key, unpack(command, 2))} end
end
return cjson.encode(keys)"""

STATES = {
    **dict.fromkeys(("wait", "paused", "prioritized"), "waiting"),
    **{name: name for name in ("active", "delayed", "waiting-children", "failed", "completed")},
}

CHILD_KEYS = ("dependencies", "processed", "failed", "unsuccessful")

SCORES_PER_MS = 0x1000


class Item(NamedTuple):
    """Identifies a `job`, a `held` job, a `scheduler`, a `pause` or a queue's `settings`."""

    prefix: str
    queue: str
    kind: str
    id: str = ""
    timestamp: str = ""

    @property
    def key(self):
        return f"{self.prefix}:{self.queue}:{self.id}"


@dataclass
class State:
    values: dict[Item, dict[str, Any]] = field(default_factory=dict)
    groups: dict[Item, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The custom ID, deduplication ID, scheduler and flow that an item shares with others."""
    orders: dict[tuple[str, str], list[Item]] = field(default_factory=dict)
    damage: set[tuple[Item, str]] = field(default_factory=set)


def read_state(server):
    queues = defaultdict(dict)
    for key, (kind, value) in json.loads(server.call("EVAL", READ_ALL, 0)).items():
        prefix, queue, name = key.split(":", 2)
        is_map = kind in ("hash", "zset")
        pairs = zip(value[::2], value[1::2], strict=True)
        queues[prefix, queue][name] = dict(pairs) if is_map else value
    state = State()
    for queue, keys in queues.items():
        _add_jobs(state, queue, keys)
        _add_other_items(state, queue, keys)
    return state


def strip_rename(name):
    """Return an ID or key without the timestamp that a restore appends to an ID that is taken."""
    start, _dash, end = name.rpartition("-")
    return start if start and end.isdigit() and len(end) == 13 else name


def _add_jobs(state, queue, keys):
    places = defaultdict(list)
    for name in STATES:
        for job_id in keys.get(name, ()):
            places[job_id].append(name)
    hashes = {
        name: value
        for name, value in keys.items()
        if isinstance(value, dict) and {"timestamp", "opts"} <= value.keys()
    }
    items = {}
    for job_id in {*places, *hashes}:
        fields = hashes.get(job_id, {})
        item = Item(*queue, "job", strip_rename(job_id), fields.get("timestamp", ""))
        items[job_id] = item
        if item in state.values or len(places[job_id]) > 1:
            state.damage.add((item, "exists twice"))
        if not fields or not places[job_id]:
            state.damage.add((item, "has no state" if fields else "has no data"))
            continue
        score = keys.get("delayed", {}).get(job_id)
        state.values[item] = {
            "state": STATES[places[job_id][0]],
            "due": score and int(float(score)) // SCORES_PER_MS,
            "priority": int(fields.get("priority", 0)),
            "data": json.loads(fields["data"]),
            "awaited": sorted(map(strip_rename, keys.get(f"{job_id}:dependencies", ()))),
            "deduplicates": keys.get(f"de:{fields.get('deid')}") == job_id,
        }
        state.groups[item] = {*_iter_groups(item, fields)}
        if fields["name"] == "flow" or any(f"{job_id}:{part}" in keys for part in CHILD_KEYS):
            state.groups[item].add(f"flow {item.key}")
    waiting = (job for name in ("wait", "paused", "prioritized") for job in keys.get(name, ()))
    state.orders[queue] = [items[job_id] for job_id in waiting]


def _iter_groups(item, fields):
    base = f"{item.prefix}:{item.queue}"
    if not item.id.isdigit():
        yield f"id {base}:{item.id}"
    if "deid" in fields:
        yield f"deduplication {base}:{fields['deid']}"
    if scheduler := fields.get("rjk") or json.loads(fields["opts"]).get("repeat", {}).get("key"):
        yield f"scheduler {base}:{scheduler}"
    if "parentKey" in fields:
        yield f"flow {strip_rename(fields['parentKey'])}"


def _add_other_items(state, queue, keys):
    base = ":".join(queue)
    meta = keys.get("meta", {})
    is_paused = "paused" in meta or "meta-paused" in keys
    state.values[Item(*queue, "pause")] = {"is_paused": is_paused}
    state.values[Item(*queue, "settings")] = {"concurrency": meta.get("concurrency")}
    if "paused" in keys and not is_paused:
        state.damage.add((Item(*queue, "pause"), "has left jobs in the paused list"))
    if "wait" in keys and "meta-paused" in keys:
        state.damage.add((Item(*queue, "pause"), "has left jobs in the wait list"))
    for name, score in keys.get("repeat", {}).items():
        item = Item(*queue, "scheduler", name)
        fields = keys.get(f"repeat:{name}", {})
        template = {part: fields.get(part) for part in ("every", "pattern", "data")}
        state.values[item] = {"next": int(float(score)), **template}
        state.groups[item] = {f"scheduler {base}:{name}"}
    for name, fields in keys.items():
        if name.startswith("dn:"):
            item = Item(*queue, "held", name.removeprefix("dn:"))
            state.values[item] = {"data": json.loads(fields["data"])}
            state.groups[item] = {f"deduplication {base}:{item.id}"}
