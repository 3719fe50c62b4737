"""Tab completes every command and option, without connecting or printing errors."""

import json
import os
import socket
import subprocess

import click
import pytest
from click.shell_completion import BashComplete

from sturdis.cli import main
from sturdis.cli.shared.output import Output
from tests import tiers
from tests.support.cli_commands import COMMANDS
from tests.support.running import sturdis, with_sturdis


def complete_in_subprocess(*args: str, **variables: str) -> list[str]:
    """Return what a new process offers for the last word."""
    completion_env = {
        "_STURDIS_COMPLETE": "bash_complete",
        "COMP_WORDS": " ".join(("sturdis", *args)),
    }
    result = sturdis(
        env={**os.environ, **completion_env, "COMP_CWORD": str(len(args)), **variables}
    )
    assert result.returncode == 0
    assert result.stderr == ""
    return [line.partition(",")[2] for line in result.stdout.split()]


def get_completions(words, incomplete):
    """Return the candidates from this process, where an error is raised instead of hidden."""
    completion = BashComplete(main.group, {"obj": Output()}, "sturdis", "_STURDIS_COMPLETE")
    return completion.get_completions([*words], incomplete)


def get_values(words, incomplete):
    return {item.value for item in get_completions(words, incomplete)}


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.parametrize("path", COMMANDS)
def test_completes_every_command_option_and_choice(path, capsys):
    args = path.split()
    for depth, word in enumerate(args):
        assert word in get_values(args[:depth], word[:1])
    options = [param for param in COMMANDS[path].params if isinstance(param, click.Option)]
    for option in (param for param in options if not param.hidden):
        name = max(option.opts, key=len)
        assert name in get_values(args, name[:3])
        value = [] if option.is_flag else ["x"]
        assert "--help" in get_values([*args, name, *value], "--h")
        if value:
            assert get_values([*args, name], "") >= set(getattr(option.type, "choices", ()))
        if value and option.metavar in {"FILE", "DIR", "PATH", "STORE"}:
            assert {item.type for item in get_completions([*args, name], "")} & {"file", "dir"}, (
                name
            )
    get_completions(args, "")
    assert capsys.readouterr() == ("", "")


@pytest.mark.pure
def test_completes_aliases_and_the_default_subcommand():
    assert get_values([], "ba") == {"backup"}
    assert get_values(["backup"], "sta") == {"status"}
    assert get_values(["queues", "rm"], "--sta") == {"--state"}
    assert (
        get_values(["queues"], "--wa") == get_values(["queues", "redis://h"], "--wa") == {"--watch"}
    )


def test_completes_drills_environments_and_contexts(tmp_path):
    config = tmp_path / "config"
    contexts = [{"name": name, "context": {"cluster": "c"}} for name in ("prod", "stage")]
    config.write_text(json.dumps({"contexts": contexts}))
    assert complete_in_subprocess("ver") == ["verify"]
    assert complete_in_subprocess("drill", "run", "kill-9-") == ["kill-9-loading", "kill-9-rewrite"]
    assert complete_in_subprocess("up", "--env", "p") == ["prod"]
    assert complete_in_subprocess("verify", "--context", "", KUBECONFIG=str(config)) == [
        "prod",
        "stage",
    ]
    config.write_text("]")
    assert complete_in_subprocess("verify", "--context", "", KUBECONFIG=str(config)) == []
    assert complete_in_subprocess("doctor", "redis://:secret@", "--context", "x", "--js") == [
        "--json"
    ]


def test_does_not_connect():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"redis://127.0.0.1:{listener.getsockname()[1]}"
        for args in (("probe",), ("queues", "show"), ("archive", "status"), ("restore",)):
            complete_in_subprocess(*args, url, "m", REDIS_URL=url, STURDIS_TARGET=url)
        listener.settimeout(0)
        with pytest.raises(BlockingIOError):
            listener.accept()


def run_shell(*command):
    result = subprocess.run(command, env=with_sturdis(), capture_output=True, text=True, check=True)
    assert not result.stderr
    return result.stdout


@pytest.mark.slow
@pytest.mark.tier("new-bash")
def test_script_works_in_bash():
    script = (
        'eval "$(sturdis completion bash 2>/dev/null)"; COMP_WORDS=(sturdis queues ret);'
        'COMP_CWORD=2; _sturdis_completion sturdis; echo "${COMPREPLY[@]}"'
    )
    assert run_shell("bash", "-c", script) == "retry\n"


@pytest.mark.slow
def test_script_works_in_fish():
    script = "sturdis completion fish | source; complete --do-complete 'sturdis queues ret'"
    offered_lines = run_shell(tiers.program("fish"), "--no-config", "-c", script).splitlines()
    assert [line.partition("\t")[0] for line in offered_lines] == ["retry"]


@pytest.mark.slow
def test_script_works_in_zsh():
    # zsh completes only in its line editor, so a stand-in for `_describe` prints the candidates.
    script = (
        'autoload -U compinit; compinit -u -D; eval "$(sturdis completion zsh)";'
        "_describe() { print -l ${(P)3%%:*} }; words=(sturdis queues ret); CURRENT=3;"
        "$_comps[sturdis]"
    )
    assert run_shell(tiers.program("zsh"), "-f", "-c", script) == "retry\n"
