"""Server upgrades through the config file: allowed ones keep data, others are rejected."""

import json
import re
import uuid
from collections.abc import Iterator

import pytest

from sturdis.access.kubernetes.api import Cluster
from sturdis.deploy.apply.deployment import LiveDeployment
from sturdis.errors import DataError
from sturdis.model.servers import ServerBinary
from tests.cluster.applying import ApplyRunner, get_changes

REDIS_7 = "redis:7.0.15"
REDIS_8 = "redis:8.0.2"
VALKEY = "valkey/valkey:9.1.2"
KEYS = 200
LOOKS = 1000
"""Most looks at a pod until its server has ended."""


@pytest.fixture
def applying(cluster, tmp_path) -> Iterator[ApplyRunner]:
    """Give a spec whose namespace is not there yet."""
    with cluster.namespace(f"sturdis-{uuid.uuid4().hex[:8]}", create=False) as name:
        yield ApplyRunner(cluster, name, tmp_path)


def set_image(applying: ApplyRunner, image: str) -> None:
    """Write the spec with this server."""
    applying.spec(engine={"kind": "valkey" if "valkey" in image else "redis", "image": image})


def get_running_image(applying: ApplyRunner) -> str:
    """Give what the server that runs says that it is."""
    info = applying.redis("info", "server")
    match = re.search(r"^valkey_version:(\S+)", info, re.MULTILINE)
    if match is not None:
        return f"valkey/valkey:{match[1]}"
    match = re.search(r"^redis_version:(\S+)", info, re.MULTILINE)
    return f"redis:{match[1]}" if match else info


def fill(applying: ApplyRunner) -> str:
    """Write into base and increment, and give what tells whether all is there."""
    for where in ("base", "increment"):
        script = f"for i = 1, {KEYS} do redis.call('set', '{where}:' .. i, i) end"
        applying.redis("eval", script, "0")
        applying.redis("rpush", f"list:{where}", "a", "b")
        applying.redis("xadd", f"stream:{where}", "*", "job", "1")
        if where == "base":
            applying.redis("bgrewriteaof")
            written = (
                "until redis-cli info persistence | grep -q aof_rewrite_in_progress:0; do :; done"
            )
            applying.kubectl("exec", "redis-0", "-c", "redis", "--", "sh", "-c", written)
    return digest(applying)


def digest(applying: ApplyRunner) -> str:
    """Give keys and values in one word, the same on every server."""
    return applying.redis(
        "eval",
        "local k = redis.call('keys', '*') table.sort(k) local all = {} for _, one in ipairs(k) do "
        "local t = redis.call('type', one).ok if t == 'string' then all[#all + 1] = one .. "
        "redis.call('get', one) elseif t == 'list' then all[#all + 1] = one .. "
        "table.concat(redis.call('lrange', one, 0, -1), ',') else all[#all + 1] = one .. "
        "cjson.encode(redis.call('xrange', one, '-', '+')) end end "
        "return #k .. ' ' .. redis.sha1hex(table.concat(all, ';'))",
        "0",
    )


@pytest.mark.parametrize("new", [REDIS_8, VALKEY])
@pytest.mark.every_other
def test_irreversible_upgrade_keeps_data_and_warns(applying, new):
    set_image(applying, REDIS_7)
    applying.apply()
    assert get_running_image(applying) == REDIS_7
    expected_digest = fill(applying)
    assert expected_digest.split()[0] == str(2 * KEYS + 4)
    set_image(applying, new)
    report = applying.apply()
    assert get_changes(report)["statefulset/redis"] == "change"
    assert any("cannot be rolled back: redis 7.0.15" in warning for warning in report["warnings"])
    assert get_running_image(applying) == new
    assert digest(applying) == expected_digest
    applying.redis("bgrewriteaof")
    set_image(applying, REDIS_7)
    error = applying.refused()
    assert error["code"] == "data.newer_server"
    assert error["exit"] == 11
    assert get_running_image(applying) == new


@pytest.mark.parametrize(("old", "new"), [(REDIS_8, REDIS_7), (REDIS_8, VALKEY), (VALKEY, REDIS_8)])
@pytest.mark.thorough
def test_apply_and_start_script_both_reject_a_forbidden_upgrade(applying, old, new):
    set_image(applying, old)
    applying.apply()
    expected_digest = fill(applying)
    pod = applying.get("pod", "redis-0")["metadata"]["uid"]
    set_image(applying, new)
    error = applying.refused()
    assert error["code"] == "data.newer_server"
    assert "cannot read data written by" in error["what"]
    assert old in error["do"]
    dry_run = applying.run("--dry-run")
    assert dry_run.returncode == 11
    assert "data.newer_server" in dry_run.stderr
    assert applying.get("pod", "redis-0")["metadata"]["uid"] == pod
    assert "error[data.newer_server]" in force_image(applying, new)
    set_image(applying, old)
    back = applying.apply("--adopt")  # kubectl has written the image
    assert get_changes(back)["pod/redis-0"] == "replace"
    assert get_running_image(applying) == old
    assert digest(applying) == expected_digest


def force_image(applying: ApplyRunner, image: str) -> str:
    """Give the set another image by hand, and give why the server of that ended."""
    applying.kubectl("set", "image", "statefulset/redis", f"redis={image}")
    for _look in range(LOOKS):  # between the two pods there is none, which ends kubectl wait
        result = applying.cluster.try_kubectl(
            "-n", applying.namespace, "get", "pod", "redis-0", "--output=json"
        )
        pod = json.loads(result.stdout) if result.returncode == 0 else None
        if pod is None or pod["spec"]["containers"][0]["image"] != image:
            continue
        for status in pod["status"].get("containerStatuses") or ():
            state = status["state"].get("terminated") or status["lastState"].get("terminated")
            if status["name"] == "redis" and state:
                assert state["exitCode"] == DataError.exit_status
                return str(state["message"])
    raise AssertionError(f"no start of {image} has ended")


def test_running_server_overrides_the_statefulset_image(applying):
    """The set says another release than the one that serves, as after a change that waits."""
    set_image(applying, REDIS_8)
    applying.apply()
    strategy = {"spec": {"updateStrategy": {"type": "OnDelete"}}}
    applying.kubectl("patch", "statefulset", "redis", "--type=merge", "-p", json.dumps(strategy))
    applying.kubectl("set", "image", "statefulset/redis", f"redis={REDIS_7}")
    set_image(applying, REDIS_7)
    error = applying.refused("--adopt")
    assert error["what"] == "redis 7.0.15 cannot read data written by redis 8.0.2"
    spec = applying.read()
    with Cluster(applying.cluster.context) as cluster:
        facts = LiveDeployment(cluster, spec).look()
    assert facts.server == ServerBinary("redis", (8, 0, 2), REDIS_8)
