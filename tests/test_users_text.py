"""What an application writes never becomes a command, and only names and ids leave the machine.

Real incidents get a marker in each field, and every output is searched for it.
"""

import json
import re
import subprocess

import pytest

from tests import tiers
from tests.support import SUPPORT
from tests.support.debug import debug_log
from tests.support.examining import SETTINGS
from tests.support.incidents import wait_for_incidents
from tests.support.running import extract_commands, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import hook

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]

COMMAND = "; npm x; touch MARK"
PRIVATE = f"PRIVATE{COMMAND}"

SECONDS = 400

MARK = """
local command, private = ARGV[1], ARGV[2]
local function marked(name, value)
  if name == "name" or name == "pb" then return value .. command end
  if name == "failedReason" and value:find("^Missing process") then return value .. command end
  if name == "failedReason" and value:find("^job stalled") then return value .. private end
  if name == "failedReason" then return private end
  if name == "returnvalue" or name == "data" then return cjson.encode({error = private}) end
  if name == "stacktrace" or name == "progress" then return cjson.encode({private}) end
  if name == "opts" then return (value:gsub('^{"', '{"note":"' .. private .. '","')) end
  return value
end
local function mark(fields)
  for index = 1, #fields, 2 do fields[index + 1] = marked(fields[index], fields[index + 1]) end
  return unpack(fields)
end
for _, key in ipairs(redis.call("KEYS", "*")) do
  local kind = redis.call("TYPE", key).ok
  if kind == "hash" then
    redis.call("HSET", key, mark(redis.call("HGETALL", key)))
    if redis.call("HEXISTS", key, "failedReason") == 1 then
      redis.call("RPUSH", key .. ":logs", private)
    end
  elseif kind == "stream" then
    local entries = redis.call("XRANGE", key, "-", "+")
    redis.call("DEL", key)
    for _, entry in ipairs(entries) do redis.call("XADD", key, entry[1], mark(entry[2])) end
  end
end
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("data"), *SETTINGS) as server:
        command = [tiers.program("node"), SUPPORT / "incidents.mjs", str(server.port), COMMAND]
        with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:
            try:
                assert process.stdout.readline() == "ready\n"
                wait_for_incidents(server, COMMAND)
                assert server.call("EVAL", MARK, 0, COMMAND, PRIVATE) is None
                yield f"redis://{LOOPBACK}:{server.port}"
            finally:
                process.kill()


def extract_advice(output):
    """Return the lines from each "Fix:" to the end of its paragraph, and all other commands."""
    fixes = re.findall(r"(?m)^ *Fix:.*(?:\n.+)*", output)
    return "\n".join((*fixes, *extract_commands(output)))


def find_unquoted_markers(advice):
    """Return the lines of advice that have the marker's command outside of quotes."""
    quoted = r"""(?<!\w)(?:'[^']*'|"(?:[^"\\]|\\.)*")"""
    return [line for line in advice.split("\n") if "touch" in re.sub(quoted, "", line)]


def assert_marker_is_no_command(output):
    advice = extract_advice(output)
    assert "touch" in advice
    assert find_unquoted_markers(advice) == []
    assert not re.findall(r"(?m)^\s*(?:touch|npm x).*", output)


@pytest.mark.slow
def test_user_text_never_becomes_command_in_doctor_advice(url):
    output = sturdis("doctor", url, "--verbose").stdout
    findings = re.findall(r"(?m)^ *(?:critical|serious|minor)\[(\S+)\](.*(?:\n.+)*)", output)
    assert len({finding_id for finding_id, _text in findings}) > 20
    quoting = {finding_id for finding_id, text in findings if "PRIVATE" in text}
    assert {"flows.stuck", "jobs.failing"} <= quoting
    assert_marker_is_no_command(output)


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ("queues", "check"),
        ("queues", "show", f"failing{COMMAND}"),
        ("queues", "repair", "--dry-run"),
    ],
)
def test_user_text_never_starts_a_line(url, words):
    result = sturdis(*words, "--target", url)
    assert "touch" in result.stdout + result.stderr
    assert not re.findall(r"(?m)^\s*(?:touch|npm x).*", result.stdout + result.stderr)


@pytest.mark.slow
def test_page_of_doctor_has_no_private_text(url, home):
    sturdis("doctor", url, "--html", "page.html")
    page = (home / "page.html").read_text()
    assert "flows.stuck" in page
    assert "PRIVATE" not in page
    assert not re.findall(r"<(?:code|pre)[^>]*>(?:touch|npm x)", page)


@pytest.mark.slow
def test_watch_neither_sends_nor_stores_private_text(url, home):
    with hook() as receiver:
        args = ("watch", url, "--once", "--state", "state", "--notify", receiver.url)
        args += ("--expect", "failing*:failures=none")
        printed = []

        def has_sent_both():
            printed.append(sturdis(*args).stdout)
            return all(
                f'"{name}"' in "".join(receiver.bodies) for name in ("flows.stuck", "jobs.failed")
            )

        wait_until(has_sent_both, "the messages", seconds=SECONDS)
    notices = [notice for body in receiver.bodies for notice in json.loads(body)["notices"]]
    assert {"flows.stuck", "jobs.failed"} <= {notice["id"] for notice in notices}
    stored = [path.read_text("latin-1") for path in (home / "state").iterdir()]
    assert not [text for text in (*printed, *receiver.bodies, *stored) if "PRIVATE" in text]
    assert [line for notice in notices for line in find_unquoted_markers(notice["do"])] == []
    assert_marker_is_no_command("\n".join(printed))


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ("verify",),
        ("doctor",),
        ("watch", "--once", "--state", "state"),
        ("queues", "check"),
        ("queues", "export", "-o", "jobs.jsonl"),
        ("queues", "repair", "--dry-run"),
        ("queues", "retry", f"failing{COMMAND}", "--reason", PRIVATE, "--dry-run"),
    ],
)
def test_debug_log_has_no_private_text(url, words):
    log = debug_log(sturdis(*words, "--target", url, "--debug").stderr)
    assert "HMGET" in log
    assert "PRIVATE" not in log
