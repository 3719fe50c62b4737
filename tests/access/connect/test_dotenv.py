"""Commands that read fall back on the project's `.env`; commands that change data do not."""

import json
import os
from contextlib import ExitStack, chdir

import pytest

from sturdis.access.connect.server import locate
from sturdis.access.local import dotenv
from sturdis.errors import AccessError, TargetError, UsageError
from tests.support import SUPPORT
from tests.support.backup_sites import ExportsEnv
from tests.support.cli_commands import COMMANDS
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server

URL = "redis://cache:6380"


@pytest.mark.pure
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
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
def test_parses_common_dotenv_syntax(tmp_path, text, expected, encoding):
    (tmp_path / ".env").write_bytes(text.encode(encoding))
    assert dotenv.expand("REDIS_URL", dotenv.read(tmp_path / ".env")) == expected


@pytest.mark.pure
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_rejects_other_encodings_instead_of_using_another_server(tmp_path, encoding):
    (tmp_path / ".env").write_text("REDIS_URL=redis://127.0.0.1:1")
    (tmp_path / ".env.local").write_text("REDIS_URL=redis://:hunter22@127.0.0.1:2", encoding)
    result = sturdis("queues", cwd=tmp_path)
    assert f"cannot read {tmp_path / '.env.local'}" in result.stderr
    assert "NUL bytes" in result.stderr
    assert "UTF-8" in result.stderr
    assert "hunter22" not in result.stdout + result.stderr
    with pytest.raises(AccessError, match=r"cannot read .*\.env\.local"):
        dotenv.read_all(tmp_path)


@pytest.mark.pure
def test_ignores_invalid_bytes_in_a_comment_and_binary_neighbors(tmp_path):
    (tmp_path / ".env").write_text(f"# caf\u00e9\nREDIS_URL={URL}", "latin-1")
    (tmp_path / ".env.swp").write_bytes(b"b0VIM\0")
    assert dotenv.read_all(tmp_path) == {"REDIS_URL": URL}


@pytest.mark.pure
@pytest.mark.parametrize("name", ["PATH", "REDIS_URL"])
def test_rejects_unresolved_reference(name):
    with pytest.raises(UsageError, match="cannot expand REDIS_URL"):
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


READING = (
    "advise", "connect", "copy out", "doctor", "probe mails", "queues board", "queues check",
    "queues export --output out", "queues find mails", "queues list", "queues memory",
    "queues show mails", "verify", "watch --once",
)  # fmt: skip
CHANGING = (
    "cli flushall", "doctor --append-only", "doctor --copies kept", "doctor --free-memory",
    "doctor --heal", "queues board --write", "queues clean", "queues pause mails",
    "queues promote mails 1", "queues remove mails 1", "queues repair", "queues restore jobs",
    "queues resume mails", "queues retry mails 1", "restore store --all-queues",
    "verify --restart", "verify --write",
)  # fmt: skip
WITHOUT_DOTENV = ("archive", "down", "drill", "protect")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A site whose `.env` has a wrong password, so that each command ends at its login."""
    folder = tmp_path_factory.mktemp("project")
    with ExitStack() as stack:
        backup_env = ExportsEnv(folder, stack)
        backup_env.plant("mails", 1)
        backup_env.export()
        (folder / "kept/appendonlydir").mkdir(parents=True)
        (folder / "node_modules").symlink_to(SUPPORT.parent / "bullmq/node_modules")
        sturdis("queues", "export", backup_env.url, "--output", "jobs", cwd=folder)
        (folder / ".env").write_text(
            f"REDIS_URL={backup_env.url.replace('//', '//app:hunter22@')}\n"
        )
        yield backup_env


@pytest.mark.pure
def test_every_command_with_a_target_is_classified():
    for name, command in COMMANDS.items():
        if any("--target" in option.opts for option in command.params):
            is_listed = any(line.startswith(name) for line in (*READING, *CHANGING))
            assert is_listed or name.startswith(WITHOUT_DOTENV), name


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.tier("node")
@pytest.mark.parametrize("line", READING)
def test_read_only_command_reports_dotenv_use_once(project, line):
    result = sturdis(*line.split(), cwd=project.folder)
    assert result.stderr.count(f":{project.server.port} from REDIS_URL in .env") == 1
    assert "hunter22" not in result.stdout + result.stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.tier("node")
@pytest.mark.parametrize("line", CHANGING)
def test_write_command_mentions_dotenv_but_does_not_use_it(project, line):
    result = sturdis(*line.split(), cwd=project.folder)
    assert "does not use the address in .env" in result.stderr


@pytest.mark.tier("embedded")
def test_library_ignores_dotenv_and_variables_take_precedence(project):
    with chdir(project.folder), pytest.raises(TargetError):
        locate(None, reads_only=True)
    result = sturdis("queues", cwd=project.folder, env={**os.environ, "REDIS_URL": project.url})
    assert result.returncode == 0
    assert ".env" not in result.stderr


@pytest.mark.tier("embedded")
def test_reads_login_and_database_with_host_from_dotenv(tmp_path):
    with start_server(tmp_path) as server:
        server.call("ACL", "SETUSER", "app", "on", ">hunter22", "~*", "&*", "+@all")
        (tmp_path / ".env").write_text(
            f"REDIS_HOST=127.0.0.1\nREDIS_PORT={server.port}\nREDIS_DB=2\n"
            "REDIS_USERNAME=app\nREDIS_PASSWORD=hunter22\n"
        )
        result = sturdis("verify", cwd=tmp_path, env={**os.environ, "REDIS_TLS": "true"})
    assert f"redis://app@127.0.0.1:{server.port}/2 --password-file -" in result.stdout
    assert "hunter22" not in result.stdout + result.stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_log_is_compared_only_with_an_explicit_server(tmp_path):
    def examine(log, **variables):
        (tmp_path / "log").write_text(log)
        result = sturdis(
            "doctor", "--logs", "log", "--json", cwd=tmp_path, env=os.environ | variables
        )
        return result.returncode, json.loads(result.stdout)["findings"]

    full = "ReplyError: OOM command not allowed when used memory > 'maxmemory'.\n"
    status, (alone,) = examine(full)
    with start_server(tmp_path, "--maxmemory", "256mb") as server:
        (tmp_path / ".env").write_text(f"REDIS_URL={url_of(server)}\n")
        assert examine(full) == (status, [alone])
        assert examine("listening\n") == (0, [])
        assert alone in examine(full, REDIS_URL=url_of(server))[1]
        assert any(finding["over"] for finding in examine(full, STURDIS_TARGET=url_of(server))[1])


def test_log_is_analyzed_despite_invalid_dotenv_address(tmp_path):
    (tmp_path / ".env").write_text("REDIS_URL=http://:hunter22@127.0.0.1\n")
    (tmp_path / "log").write_text("ReplyError: NOAUTH Authentication required.\n")
    result = sturdis("doctor", cwd=tmp_path)
    assert ".env: " in result.stderr
    assert "REDIS_URL" in result.stderr
    assert "hunter22" not in result.stderr
    assert result.returncode == 2
    assert sturdis("doctor", "--logs", "log", cwd=tmp_path).returncode == 1
