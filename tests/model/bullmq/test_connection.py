"""The connection that is printed, and the copies of its settings."""

import re
from pathlib import Path

import pytest

from sturdis.model import address
from sturdis.model.address import Sentinels
from sturdis.model.bullmq import connection
from sturdis.model.bullmq.bullmq_versions import WORKER_HANG_BUGS
from sturdis.model.bullmq.connection import AppConnectionInfo

pytestmark = pytest.mark.pure

ROOT = Path(__file__).parents[3]

SETTINGS = re.compile(
    r"^  (?:maxRetries|retryS|connectT|socketT|reconnectOn)\w+: .*?,(?= //|$)", re.MULTILINE
)


@pytest.mark.parametrize(
    "copy", ["examples/bullmq/roundtrip.mjs", "src/sturdis/drill/load/load.mjs"]
)
def test_bundled_programs_use_recommended_connection_options(copy):
    printed = SETTINGS.findall(
        connection.render_javascript(AppConnectionInfo(address.parse("redis://h")))
    )
    assert len(printed) == 5
    assert SETTINGS.findall((ROOT / copy).read_text())[:5] == printed


SENTINELS = Sentinels("redis-1", (address.parse("redis://h:1"), address.parse("redis://i:2")))


def test_load_uses_the_printed_sentinel_connection():
    printed = connection.render_javascript(
        AppConnectionInfo(address.parse("redis://h"), sentinels=SENTINELS)
    )
    load = (ROOT / "src/sturdis/drill/load/load.mjs").read_text()
    for name in ("sentinelRetryStrategy", "reconnectOnError"):
        (line,) = re.findall(rf"(?m)^  {name}: .*,$", printed)
        assert line in load


def test_sentinel_connection_names_only_sentinels():
    login = AppConnectionInfo(
        address.parse("redis://master:3"), needs_password=True, sentinels=SENTINELS
    )
    assert connection.render_typescript(login).count("process.env.REDIS_PASSWORD") == 2
    code = connection.render_python(login)
    compile(code, "printed", "exec")
    for output in (code, connection.render_typescript(login), connection.render_env_vars(login)):
        assert "redis-1" in output
        assert "master:3" not in output
    assert "REDIS_SENTINELS=h:1,i:2\n" in connection.render_env_vars(login)


def test_printed_address_is_escaped_as_a_literal():
    login = AppConnectionInfo(address.parse("rediss://it's%22me%5C:pw@h:1/2"), needs_password=True)
    output = connection.render_typescript(login)
    assert "  username: 'it\\'s\\\"me\\\\'," in output
    assert "  db: 2,\n" in output
    assert "  password: process.env.REDIS_PASSWORD,\n  tls: {},\n" in output
    code = connection.render_python(login)
    compile(code, "printed", "exec")
    assert '        username="it\'s\\"me\\\\",\n' in code
    assert '        password=os.environ["REDIS_PASSWORD"],\n        ssl=True,\n' in code


def test_variables_name_the_secret_of_a_deployment_and_no_password():
    host = address.parse("redis://:secret@redis.redis.svc.cluster.local").without_login()
    output = connection.render_env_vars(
        AppConnectionInfo(
            host, needs_password=True, secret="redis-passwords", secret_key="password"
        )
    )
    assert "secretKeyRef: {name: redis-passwords, key: password}" in output
    output = connection.render_env_vars(AppConnectionInfo(host, needs_password=True))
    assert output.startswith(
        "REDIS_URL=redis://redis.redis.svc.cluster.local:6379\nREDIS_PASSWORD="
    )


@pytest.mark.parametrize("sentinels", [None, SENTINELS])
def test_recommends_only_versions_whose_workers_do_not_hang(sentinels):
    login = AppConnectionInfo(address.parse("redis://h"), sentinels=sentinels)
    first_line = connection.render_typescript(login).partition("\n")[0]
    recommended = set(re.findall(r"([0-9.]+)\+", first_line))
    assert recommended == {bug.better for bug in WORKER_HANG_BUGS}
