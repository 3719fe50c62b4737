"""Tests that suggested commands use the name that Sturdis was invoked with.

These are processes of their own: a preloaded one has made its constants already.
"""

import html
import json
import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator

import pytest

from sturdis.text.invocation import COMMAND_ENV_VAR
from tests import tiers
from tests.support import SUPPORT
from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import hook

IN_PROJECT = "./node_modules/.bin/sturdis"
OTHER = "node '/a {b}/sturdis.js'"
TEXT = "run sturdis doctor now"
"""The name of the queue, and the name, id, data, log and error of its jobs."""


def run(*args: str, typed: str = IN_PROJECT, cwd=None, **variables: str) -> str:
    environ = os.environ | {COMMAND_ENV_VAR: typed} | variables
    result = subprocess.run(
        [*STURDIS, *args], env=environ, cwd=cwd, capture_output=True, text=True, check=False
    )
    return result.stdout + result.stderr


def assert_only_advice_is_typed(printed: str, typed: str = IN_PROJECT) -> None:
    normalized = " ".join(printed.split())
    assert TEXT in normalized
    assert f"run {typed} doctor now" not in normalized
    assert not re.findall(r"\bsturdis [a-z]+", normalized.replace(TEXT, "").replace(typed, ""))


@pytest.fixture(scope="module")
def url(tmp_path_factory) -> Iterator[str]:
    with start_server(tmp_path_factory.mktemp("data")) as server:
        script = str(SUPPORT / "lookalikes.mjs")
        subprocess.run([tiers.program("node"), script, str(server.port), TEXT], check=True)
        yield f"redis://{LOOPBACK}:{server.port}"


@pytest.mark.tier("node")
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("form", [(), ("--json",)], ids=["text", "json"])
@pytest.mark.slow
class TestJobsThatSaySturdisDoctor:
    def test_queues(self, url, form):
        assert_only_advice_is_typed(run("queues", url, *form))
        assert_only_advice_is_typed(run("queues", "find", url, TEXT, *form))
        job = run("queues", "show", url, TEXT, TEXT, *form)
        assert_only_advice_is_typed(job)
        assert job.count(TEXT) >= 6

    def test_doctor(self, url, form):
        printed = run("doctor", url, "-v", *form)
        assert_only_advice_is_typed(printed)
        assert re.search(rf"{IN_PROJECT} queues [^\n]*'bull:{TEXT}'", printed)

    def test_doctor_of_a_log(self, form, tmp_path):
        # A line of a log is never quoted, but the name of its file is.
        (tmp_path / TEXT).write_text(f"{TEXT}: Error: connect ETIMEDOUT\n")
        printed = run("doctor", "-v", "--logs", TEXT, *form, cwd=tmp_path)
        assert_only_advice_is_typed(printed)
        assert f"{IN_PROJECT} verify ADDRESS" in printed

    def test_watch_and_its_page(self, url, form, tmp_path):
        args = ("watch", url, "--every", "1s", "--error-texts", "--state", str(tmp_path), *form)
        with hook() as team:
            printed, page = run_watch([*args, "--notify", team.url], IN_PROJECT)
        for text in (printed, page, *team.bodies):
            assert_only_advice_is_typed(text)
        assert f"{IN_PROJECT} queues" in printed
        assert f"{IN_PROJECT} queues" in "".join(team.bodies)
        assert f"<code>{IN_PROJECT} queues" in page


def run_watch(words: list[str], typed: str) -> tuple[str, str]:
    """Return what `watch` prints until it advises about the queue, and its page then."""
    with subprocess.Popen(
        [*STURDIS, *words, "--listen", f"{LOOPBACK}:0"],
        env=os.environ | {COMMAND_ENV_VAR: typed},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as watcher:
        try:
            printed = ""
            for line in watcher.stdout:
                printed += line
                if re.search(rf"queues retry [^\n]*'bull:{TEXT}'", line):
                    break
            address = re.search(r"The dashboard is at (\S+) ", printed)[1]
            with urllib.request.urlopen(address) as response:
                return printed, html.unescape(response.read().decode())
        finally:
            watcher.terminate()


@pytest.mark.slow
@pytest.mark.pure
def test_help_and_usage_errors_show_the_command_as_typed():
    assert run("--help").startswith(f"Usage: {IN_PROJECT} [OPTIONS] COMMAND")
    assert run("help", "queues", "show").startswith(f"Usage: {IN_PROJECT} queues show [OPTIONS]")
    assert f" {IN_PROJECT} help targets\n" in run("verify", "--help")
    assert f"\n    {OTHER} down\n" in run("stop", typed=OTHER)
    assert f"\n    {IN_PROJECT} verify --help\n" in run("verify", "--nonsense")
    error = json.loads(run("verify", "--nonsense", "--json"))["error"]
    assert error["do"].endswith(f"\n  {IN_PROJECT} verify --help")


@pytest.mark.slow
@pytest.mark.pure
def test_completion_uses_plain_command_name():
    assert run(_STURDIS_COMPLETE="zsh_source").startswith("#compdef sturdis\n")
    typing = {"COMP_WORDS": "sturdis ver", "COMP_CWORD": "1"}
    assert run(_STURDIS_COMPLETE="bash_complete", **typing) == "plain,verify\n"


@pytest.mark.pure
def test_command_is_not_wrapped_after_its_first_word():
    script = (
        f"from sturdis.text import invocation; invocation.set_invocation({OTHER!r});"
        "from sturdis.text.pasteable import wrap_line;"
        "print(wrap_line(f'first do that, then {invocation.sturdis()} up -d', 26)[1])"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == f"{OTHER} up -d\n"


@pytest.mark.pure
def test_library_uses_plain_command_name():
    script = (
        "from sturdis.model.commands import DEFAULT_COMMANDS;"
        "print(DEFAULT_COMMANDS.sturdis('doctor'))"
    )
    environ = os.environ | {COMMAND_ENV_VAR: IN_PROJECT}
    output = subprocess.check_output([sys.executable, "-c", script], env=environ, text=True)
    assert output == "sturdis doctor\n"


SPEC = """
access: {passwordSecret: redis}
archive: {store: "s3://bucket/redis", secret: bucket}
monitoring: {watch: {secret: urls}}
tools: {image: "example.com/sturdis:1"}
gitops: {repoURL: "https://example.com/a.git"}
environments:
  old: {storage: {existingClaim: old}}
  prod: {}
  several: {topology: sentinel}
"""


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.parametrize("form", [(), ("--helm",), ("--as", "compose")], ids=" ".join)
def test_rendered_files_do_not_depend_on_how_sturdis_was_started(form, tmp_path):
    def rendered(folder, typed):
        folder.mkdir()
        (folder / "sturdis.yaml").write_text(SPEC)
        printed = run(
            "render", *form, *(() if "compose" in form else ("-o", "out")), typed=typed, cwd=folder
        )
        assert "error[" not in printed.partition("\n")[0]
        files = (path for path in folder.glob("out/**/*") if path.is_file())
        return {path.relative_to(folder): path.read_bytes() for path in files} or printed

    assert rendered(tmp_path / "plain", "sturdis") == rendered(tmp_path / "project", IN_PROJECT)
