"""`.env.local` overrides `.env`, and suggested commands that only read find the server there."""

import json

import pytest

from sturdis.access.local import dotenv
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server


@pytest.mark.pure
@pytest.mark.parametrize(
    ("shared", "local", "source", "url"),
    [
        (None, "REDIS_URL=redis://mine", ".env.local", "redis://mine"),
        ("REDIS_URL=redis://ours", "REDIS_URL=redis://mine", ".env.local", "redis://mine"),
        ("REDIS_URL=redis://ours", "OTHER=1", ".env", "redis://ours"),
        ("REDIS_URL=redis://${NAME}\nNAME=ours", "NAME=mine", ".env", "redis://mine"),
        ("REDIS_URL=redis://ours", "REDIS_URL=\nREDIS_HOST=mine", ".env.local", ""),
    ],
)
def test_env_local_takes_precedence_over_env(tmp_path, shared, local, source, url):
    (tmp_path / ".env.local").write_text(local)
    if shared:
        (tmp_path / ".env").write_text(shared)
    assert dotenv.find(tmp_path) == tmp_path / source
    assert dotenv.read_server_variables(tmp_path / source)["REDIS_URL"] == url


@pytest.mark.pure
def test_local_file_without_a_server_does_not_hide_the_projects_file(tmp_path):
    (tmp_path / "package.json").touch()
    (tmp_path / ".env").write_text("REDIS_URL=redis://ours")
    (tmp_path / "web").mkdir()
    (tmp_path / "web/.env.local").write_text("OTHER=1")
    assert dotenv.find(tmp_path / "web") == tmp_path / ".env"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_only_commands_that_change_data_repeat_the_address(tmp_path):
    with start_server(tmp_path / "data") as server:
        url = url_of(server)
        server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        server.call("HSET", "bull:mails:meta", "version", "bullmq:5.1.0")
        (tmp_path / ".env.local").write_text(f"REDIS_URL={url}")
        result = sturdis("doctor", cwd=tmp_path)
        assert ".env.local" in result.stderr
        assert f"sturdis queues show {url}" not in result.stdout
        assert "sturdis queues show QUEUE" in result.stdout
        checks = sturdis("verify", "--json", cwd=tmp_path).stdout
        assert f"sturdis cli {url} config set maxmemory-policy noeviction" in checks
        pause_result = sturdis("queues", "pause", "mails", "--json", cwd=tmp_path)
        assert json.loads(pause_result.stdout)["error"]["code"] == "target.none"
