"""The digest that replaces a pod follows the code of its scripts, and not their comments."""

import subprocess

import pytest

from sturdis.model.render import objects, workload
from tests.support.spec_text import parse

SPEC = parse(
    "{topology: sentinel, archive: {store: 's3://jobs/a'}, tools: {image: 'sturdis:1'},"
    " access: {tlsSecret: tls}, monitoring: {queues: ['a -- b # c']}}",
    source="sturdis.yaml",
)
CONFIG = objects.deployment(SPEC)["configmap.yaml"]


def causes_restart(name, old, new):
    files = CONFIG["data"]
    assert old in files[name]
    edited = CONFIG | {"data": files | {name: files[name].replace(old, new)}}
    return workload.build_stateful_set(SPEC, edited) != workload.build_stateful_set(SPEC, CONFIG)


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("start.sh", " # ", " # reworded "),
        ("start.sh", "set -eu\n", "set -eu # it's new\n\n  # and so is this\n"),
        ("probe.sh", "# Written", "#\n# Made"),
        ("every-queue.lua", "-- ", "-- reworded "),
        ("redis.conf", "# Source:", "# See"),
    ],
)
def test_comment_change_does_not_restart_pod(name, old, new):
    assert not causes_restart(name, old, new)


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("start.sh", '"#${digest%% *}"', '"#$digest"'),
        ("start.sh", " #${digest%% *}", " #$digest"),
        ("every-queue.lua", "flags=no-writes", "flags=allow-oom"),
        ("queues.lua", "b # c", "b # d"),
        ("redis.conf", "appendfsync everysec", "appendfsync always"),
    ],
)
def test_changed_code_replaces_the_pod(name, old, new):
    assert causes_restart(name, old, new)


@pytest.mark.parametrize("name", [name for name in CONFIG["data"] if name.endswith(".sh")])
def test_quoted_text_is_not_parsed_as_comment(name):
    code = workload.strip_comments(name, CONFIG["data"][name])
    parsed = subprocess.run(["sh", "-n"], input=code, capture_output=True, text=True, check=False)
    assert parsed.returncode == 0, parsed.stderr
