"""`doctor` falls back on REDIS_URL in the project's `.env`; commands that change data do not."""

import json
import os

import pytest

from sturdis.errors import UsageError
from sturdis.local import dotenv
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server

URL = "redis://cache:6380"


@pytest.mark.pure
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"REDIS_URL={URL}", URL),
        (f'A=1\r\nexport REDIS_URL = "{URL}" # production\r\n', URL),
        (f"REDIS_URL: `{URL}`", URL),
        (f"REDIS_URL=old\nREDIS_URL={URL} # new\n# REDIS_URL=other", URL),
        (f'REDIS_URL={URL}\nKEY="a\nREDIS_URL=other\n"', URL),
        ("HOST=cache\nREDIS_URL=redis://$HOST:${PORT:-6380}", URL),
        ("REDIS_URL='redis://:a#$PATH@cache'", "redis://:a#$PATH@cache"),
        (f"REDIS_URL=\nCACHE_REDIS_URL={URL}", ""),
    ],
)
def test_reads_usual_forms(tmp_path, text, expected, encoding):
    (tmp_path / ".env").write_bytes(text.encode(encoding))
    assert dotenv.expand("REDIS_URL", dotenv.read(tmp_path / ".env")) == expected


@pytest.mark.pure
@pytest.mark.parametrize("name", ["PATH", "REDIS_URL"])
def test_rejects_unresolved_reference(name):
    with pytest.raises(UsageError, match="incomplete"):
        dotenv.expand("REDIS_URL", {"REDIS_URL": f"redis://${{{name}}}"})


@pytest.mark.pure
def test_search_stops_at_project_root(tmp_path):
    source = tmp_path / "project/src"
    source.mkdir(parents=True)
    (tmp_path / ".env").touch()
    (source.parent / "package.json").touch()
    assert dotenv.find(source) is None
    (source.parent / ".env").touch()
    assert dotenv.find(source) == source.parent / ".env"


@pytest.mark.tier("embedded")
def test_only_read_only_runs_use_dotenv(tmp_path):
    with start_server(tmp_path) as server:
        url = url_of(server)
        server.call("ACL", "SETUSER", "app", "on", ">hunter22", "~*", "&*", "+@all")
        with_user = url.replace("://", "://app:hunter22@")
        (tmp_path / ".env").write_text(f"REDIS_URL={with_user}\n")
        examined = sturdis("doctor", "--json", cwd=tmp_path)
        assert f"the target is {url}, from REDIS_URL in .env" in examined.stderr
        assert json.loads(examined.stdout)["coverage"]["complete"]
        assert "hunter22" not in examined.stdout + examined.stderr
        for change in ("doctor --append-only --yes", "queues clean --yes", "cli flushall"):
            assert "target.none" in sturdis(*change.split(), cwd=tmp_path).stderr
        named = sturdis("doctor", cwd=tmp_path, env={**os.environ, "REDIS_URL": url})
        assert ".env" not in named.stderr


def test_bad_address_does_not_hide_the_log(tmp_path):
    (tmp_path / ".env").write_text("REDIS_URL=http://:hunter22@127.0.0.1\n")
    (tmp_path / "log").write_text("ReplyError: NOAUTH Authentication required.\n")
    refused = sturdis("doctor", cwd=tmp_path)
    assert "REDIS_URL in .env" in refused.stderr
    assert "hunter22" not in refused.stderr
    assert refused.returncode == 2
    assert sturdis("doctor", "--logs", "log", cwd=tmp_path).returncode == 1
