"""Run each command with --json on a real server, and list the fields of its output.

    verify .checks[].id string

A call that ends with an error has no fields.
"""

import json
import re
import shutil
import urllib.request
from pathlib import Path

import redis

from tests.promises import jobs, samples
from tests.promises.build import EMBEDDED

WITHOUT_SERVER = (
    "spec show --spec spec.yaml",
    "render --spec spec.yaml -o tree",
    "drill list",
    "drill run drill.yaml --seed 1 --server embedded",
    "drill report",
    "drill undo",
    "up --ephemeral --server embedded -- true",
)

ON_A_SERVER = (
    "status",
    "verify",
    "connect",
    "advise --seconds 1",
    "probe mails --seconds 1",
    "cli lrange bull:mails:wait 0 -1",
    "queues list",
    "queues show mails",
    "queues find mails --state failed",
    "queues memory",
    "queues check mails",
    "queues export -o whole.jsonl",
    "queues repair mails --dry-run",
    "queues pause mails --reason test --bullmq-version 6",
    "queues resume mails",
    "queues promote mails --yes --bullmq-version 6",
    "queues remove mails --state failed --yes --export jobs.jsonl",
    "queues restore jobs.jsonl --yes --bullmq-version 6",
    "queues retry mails --yes --bullmq-version 6",
    "queues clean mails --keep 1s --yes --no-export",
    "doctor --heal --yes",
    "doctor --append-only --yes",
    "doctor --free-memory --yes",
)

ON_AN_ARCHIVE = (
    "archive list",
    "archive status",
    "archive log --queue mails",
    "archive verify",
    "archive accept",
    "archive missing --since 1h --server embedded",
    "archive test {url} {store} --server embedded",
    "archive snapshot --server embedded",
    "protect {url} --backup {store} --check --server embedded",
    "archive prune --days 1 --yes",
    "restore --into restored --server embedded",
    "restore {store} --into {url} --dry-run --server embedded",
)

ON_A_DAMAGED_FOLDER = (
    "repair damaged --yes --server embedded",
    "repair damaged --undo --yes",
)

TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", type(None): "null"}


def entries(build):
    """Yield the fields of all answers, and the routes of `up` that answer."""
    for name in ("spec.yaml", "drill.yaml"):
        shutil.copy(Path(__file__).with_name(name), build.folder)
    yield from fields("error", build.json("spec", "show", "--spec", "missing.yaml", statuses=(2,)))
    yield from _calls(build, WITHOUT_SERVER)
    store = (build.folder / "archive").as_uri()
    with build.up("--data", "data", *EMBEDDED, "--archive", store) as variables:
        url = variables["REDIS_URL"]
        jobs.wait_for_archive(url)
        jobs.add(url)
        jobs.wait_for_append_only_file(url)
        shutil.copytree(build.folder / "data/appendonlydir", build.folder / "damaged/appendonlydir")
        yield from _routes(build)
        yield from _calls(build, ON_A_SERVER)
        jobs.wait_for_archive(url)
        yield from _calls(build, (line.format(url=url, store=store) for line in ON_AN_ARCHIVE))
        with redis.Redis.from_url(url) as client:
            client.config_set("maxmemory-policy", "allkeys-lru")  # a finding for doctor
        watch = "watch --once --state watch"  # the second run confirms the finding
        yield from _calls(build, ("doctor", watch, watch, "copy copy", "down"))
    samples.damage(build.folder / "damaged")
    yield from _calls(build, ON_A_DAMAGED_FOLDER)


def _routes(build):
    url = re.search(r'"(http://127.0.0.1:.*?)"', (build.folder / "up.log").read_text())[1]
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as reply:
        if b"\nredis_up 1" in reply.read():
            yield f"up GET /{url.rpartition('/')[2]} metrics"


def _calls(build, lines):
    for line in lines:
        own, dashes, command = line.partition(" -- ")
        args = own.split()
        result = build.attempt(*args, "--json", *f"{dashes}{command}".split())
        is_group = args[0] in {"archive", "drill", "queues", "spec"}
        modes = {"--heal", "--append-only", "--free-memory", "--undo"}.intersection(args)
        label = " ".join((*args[: 1 + is_group], *modes))
        for text in (result.stderr if command else result.stdout).splitlines():
            value = json.loads(text) if text.startswith(("{", "[")) else None
            if value is not None and not (isinstance(value, dict) and value.keys() == {"error"}):
                yield from fields(label, value)


def fields(label, value, path=""):
    """Yield the path and type of a JSON value, and of all that is in it."""
    yield f"{label} {path or '.'} {TYPES.get(type(value), 'number')}"
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from fields(label, inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from fields(label, inner, f"{path or '.'}[]")


def find_broken_entries(promised, present):
    """Yield the promised fields that are gone or have another type.

    Null fits every type, and an empty array says nothing about its items.
    """
    types = {}
    for entry in present:
        field, _blank, kind = entry.rpartition(" ")
        types.setdefault(field, set()).add(kind)
    arrays = (f"{field}[]" for field, kinds in types.items() if "array" in kinds)
    empty = tuple(items for items in arrays if items not in types)
    for entry in promised:
        field, _blank, kind = entry.rpartition(" ")
        if field.startswith(empty):
            continue
        if field not in types:
            yield f"{entry}: gone"
        elif kind != "null" and not types[field] & {kind, "null"}:
            yield f"{entry}: now {' or '.join(sorted(types[field]))}"
