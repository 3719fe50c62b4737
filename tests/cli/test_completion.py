"""What Tab offers, as the scripts of click ask for it."""

import json
import os

import pytest

from tests.support.running import running, sturdis


def offered(*words: str, **variables: str) -> list[str]:
    asked = {"_STURDIS_COMPLETE": "bash_complete", "COMP_WORDS": " ".join(("sturdis", *words))}
    environ = {**os.environ, **asked, "COMP_CWORD": str(len(words)), **variables}
    lines = sturdis(env=environ).stdout.split()
    return [line.partition(",")[2] for line in lines]


def test_completes_verbs_drills_environments_and_contexts(tmp_path):
    config = tmp_path / "config"
    contexts = [{"name": name, "context": {"cluster": "c"}} for name in ("prod", "stage")]
    config.write_text(json.dumps({"contexts": contexts}))
    assert offered("ver") == ["verify"]
    assert offered("drill", "run", "kill-9-") == ["kill-9-loading", "kill-9-rewrite"]
    assert offered("up", "--env", "p") == ["prod"]
    assert offered("verify", "--context", "", KUBECONFIG=str(config)) == ["prod", "stage"]
    config.write_text("]")
    assert offered("verify", "--context", "", KUBECONFIG=str(config)) == []


@pytest.mark.tier("embedded")
def test_completes_queue_names():
    with running("--ephemeral", "--server", "embedded") as up:
        up.cli("hset", "bull:mails:meta", "version", "bullmq:5.1.0")
        up.cli("set", "bull:mails:id", "3")
        assert offered("probe", "--target", up.url, "m") == ["mails"]
    assert offered("probe", "--target", up.url, "m") == []
