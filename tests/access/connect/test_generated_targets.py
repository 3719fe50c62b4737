"""Generated URLs lead to the same server in Sturdis, in ioredis, and in suggested commands."""

import json
import os
import random
import re
import shlex
import subprocess

import pytest

from sturdis.errors import UsageError
from sturdis.model import address as addresses
from tests import tiers
from tests.support import SUPPORT
from tests.support.running import extract_commands, sturdis
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import build_waiting_queue

PIECES = [*"@@::/?#&=+!$,;[] \t\\", "a", "Zq", "12", "6379", "%40", "%2F", "%", "é", "x=y", "b.c"]

OPTIONS = (
    "family=0", "db=3", "port=7001", "host=other", "username=app", "password={}", "client_name={}",
    "client_name=api@localhost", "connectionName={}", "keyPrefix={}", "path=/r.sock", "{}",
)  # fmt: skip


def generate_url(rng):
    def fill(template):
        texts = ("".join(rng.choices(PIECES, k=rng.randint(1, 4))) for _ in range(2))
        return template.format(*texts)

    login = rng.choice(["", "", ":{}@", "app:{}@", "{}@", "{}:{}@", ":pw@", "app@", ":@"])
    host = rng.choice(["h", "h", "Redis.example", "10.0.0.1", "[::1]", ""])
    port = rng.choice(["", ":7000", ":6379", ":"])
    db = rng.choice(["", "", "/", "/0", "/2", "/2/", "//2"])
    query = "&".join(map(fill, rng.sample(OPTIONS, rng.choice([0, 0, 1, 2]))))
    scheme = rng.choice(["redis://", "rediss://", "//"])
    return f"{scheme}{fill(login)}{host}{port}{db}{query and '?'}{query}"


@pytest.mark.tier("node")
def test_parses_urls_as_ioredis_does_or_refuses_them():
    rng = random.Random(1)  # noqa: S311  reproducible
    # White space at the end, and a comment after it, are stripped as in a .env file.
    urls = [re.sub(r"\s+(?=#|$)", "", generate_url(rng)) for _ in range(20_000)]
    command = [tiers.program("node"), SUPPORT / "parse_urls.mjs"]
    output = subprocess.check_output(command, input=json.dumps(urls), text=True)
    compared = 0
    for url, theirs in zip(urls, json.loads(output), strict=True):
        try:
            ours = addresses.parse(url)
        except UsageError:
            continue
        if theirs is None or "%" in theirs["host"]:  # ioredis has no usable host
            continue
        theirs["host"] = theirs["host"].lower()
        fields = ("db", "username", "password", "path", *(() if ours.path else ("host", "port")))
        assert {name: getattr(ours, name) for name in fields} == {
            name: theirs[name] for name in fields
        }, url
        compared += 1
    assert compared > 4_000


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A server with a socket, and a damaged queue in each of two databases."""
    folder = tmp_path_factory.mktemp("redis")
    with start_server(folder, "--unixsocket", str(folder / "s")) as started:
        for db in (0, 1):
            orphan = ("LREM", f"bull:mails{db}:wait", 0, 2)
            started.call_all([("SELECT", db), *build_waiting_queue(f"mails{db}", 20), orphan])
        yield started


SUGGESTING_COMMANDS = (
    "doctor -v", "verify -v", "queues check", "queues check mails", "queues show mails",
    "queues show mails 999", "queues repair mails", "queues repair mails --lost-jobs drop",
    "queues remove mails --state waiting", "queues pause mails", "queues resume mails",
    "queues export -o jobs.jsonl", "queues restore jobs.jsonl", "watch --once --state state",
)  # fmt: skip

WHOLE_SERVER_COMMANDS = re.compile(r"\bsaved-jobs\.jsonl")
"""The export before a step that can empty the server covers all databases on purpose."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "variable", "db"),
    [
        ("redis://{endpoint}/{db}", None, 0),
        ("redis://{endpoint}?client_name=api@localhost&db={db}", None, 1),
        ("unix://{socket}?db={db}", None, 0),
        ("redis://{endpoint}/{db}", "STURDIS_TARGET", 0),
    ],
)
@pytest.mark.every_other
def test_suggested_commands_keep_server_and_database(server, tmp_path, template, variable, db):
    socket = server.call("CONFIG", "GET", "unixsocket")[1].decode()
    url = template.format(endpoint=f"{LOOPBACK}:{server.port}", socket=socket, db=db)
    environ = os.environ | ({variable: url} if variable else {})
    target = () if variable else ("--target", url)
    suggested = set()
    for line in SUGGESTING_COMMANDS:
        args = line.replace("mails", f"mails{db}").split()
        result = sturdis(*args, *target, env=environ, cwd=tmp_path)
        suggested.update(extract_commands(result.stdout + result.stderr))
    commands = [line for line in suggested if not WHOLE_SERVER_COMMANDS.search(line)]
    assert len(commands) > 5
    for command in commands:
        words = shlex.split(command.partition("    ")[0])
        printed = [*filter(addresses.has_scheme, words)] or [environ.get(variable or "", "")]
        assert printed != [""], command
        # `doctor` and `watch` also report the other database's queue.
        expected = addresses.parse(url).with_db(1 - db if f"mails{1 - db}" in command else db)
        for address in map(addresses.parse, printed):
            assert (address, address.explicit_db) == (expected, expected.db), command


def test_watch_keeps_its_state_if_the_url_gains_database_0(server, tmp_path):
    url = f"redis://{LOOPBACK}:{server.port}"
    for target in (url, f"{url}/0"):
        result = sturdis("watch", target, "--once", "--state", str(tmp_path))
        assert "error[" not in result.stderr
    assert json.loads((tmp_path / "state.json").read_text())["target"] == url


@pytest.mark.parametrize("variable", ["REDISCLI_AUTH", "REDIS_PASSWORD"])
@pytest.mark.parametrize("options", [(), ("--json",)])
def test_connect_hides_a_lone_value_before_the_at_sign(server, variable, options):
    url = f"redis://hunter2@{LOOPBACK}:{server.port}"
    result = sturdis("connect", url, *options, env=os.environ | {variable: "other"})
    assert "REDIS_USERNAME" in result.stdout
    assert "hunter2" not in result.stdout + result.stderr
