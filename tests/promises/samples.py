"""Write a sample of each stored format, and record its contents in `expected/`."""

import json
import shutil
import time
from pathlib import Path

from tests.promises import (
    activity_samples,
    alert_samples,
    backup_samples,
    compose,
    jobs,
    journal_samples,
    loss_samples,
    protect_samples,
    restart_samples,
    restore_samples,
    state_samples,
    watch_sample,
)
from tests.promises.build import EMBEDDED

HERE = Path(__file__).parent

SENTINEL = ("--spec", "sentinel.yaml", "--password-file", "password")

PLAIN = """\
profile: plain
expect: ["mails:maxWait=10m"]
gitops: {repoURL: "https://git.example/app.git"}
"""

CUSTOMIZED = """\
engine: {settings: {notify-keyspace-events: Ex, maxclients: 900}}
access: {podSecurity: baseline}
pod: {labels: {team: mail}, annotations: {example.com/owner: mail}, configMap: redis-settings}
takeover: {accept: [setting/appendfsync]}
gitops: {repoURL: "https://git.example/app.git"}
"""

GITOPS = """\
gitops:
  repoURL: "https://git.example/app.git"
  applicationNamespace: delivery
  cluster: production
  includeNamespace: false
  syncPolicy: {automated: {selfHeal: true}}
monitoring: {labels: {release: prometheus}}
"""


def write(build):
    """Fill the folder of `build` with the samples."""
    (build.folder / "expected").mkdir()
    _spec_and_tree(build)
    _folder_and_copy(build)
    _repair(build)
    _drill(build)
    _export(build)
    _archive(build)
    _marker(build)
    _sentinel(build)
    _whole_export(build)
    _changes(build)
    _periodic_exports(build)
    _kept_copy(build)
    _compose(build)
    backup_samples.write(build)
    watch_sample.write(build)
    _new_ids(build)
    journal_samples.write(build)
    watch_sample.write_silenced(build)
    _plain_tree(build)
    activity_samples.write(build)
    restore_samples.write(build)
    alert_samples.write(build)
    state_samples.write(build)
    restart_samples.write(build)
    protect_samples.write(build)
    _customized_deployment(build, "customized", CUSTOMIZED)
    _customized_deployment(build, "gitops", GITOPS)
    loss_samples.write(build)
    (build.folder / "up.log").unlink()
    for programs in (".cache", "state/sturdis/servers"):  # of this machine, or links to them
        shutil.rmtree(build.folder / programs, ignore_errors=True)


def _spec_and_tree(build):
    shutil.copy(HERE / "spec.yaml", build.folder)
    output = build.run("spec", "show", "--spec", "spec.yaml").stdout
    (build.folder / "shown.yaml").write_text(output)
    build.expect("spec", build.json("spec", "show", "--spec", "spec.yaml"))
    build.run("render", "--spec", "spec.yaml", "-o", "tree")
    build.run("render", "--spec", "spec.yaml", "-o", "chart", "--helm")


def _plain_tree(build):
    (build.folder / "plain.yaml").write_text(PLAIN)
    build.expect("plain", build.json("spec", "show", "--spec", "plain.yaml"))
    build.run("render", "--spec", "plain.yaml", "-o", "plain-tree")


def _customized_deployment(build, name, text):
    config = ("--spec", f"{name}.yaml")
    (build.folder / f"{name}.yaml").write_text(text)
    build.expect(name, build.json("spec", "show", *config))
    build.run("render", *config, "-o", f"{name}-tree")
    with build.up("--ephemeral", *EMBEDDED, *config):
        (record,) = build.folder.glob("state/sturdis/running/*.json")
        shutil.copy(record, build.folder / f"{name}-server.json")


def _folder_and_copy(build):
    with build.up("--data", "single", *EMBEDDED) as variables:
        jobs.add(variables["REDIS_URL"])
        build.run(
            "queues", "pause", jobs.QUEUE, "--reason", "mail is down", "--bullmq-version", "6"
        )
    shutil.copytree(build.folder / "single", build.folder / "repaired")
    with build.up("--data", "single", *EMBEDDED) as variables:
        build.run("copy", "copy")
        build.expect("copy", jobs.contents(variables["REDIS_URL"]))
        build.run("cli", "set", "after-the-rewrite", "1")
        build.expect("single", jobs.contents(variables["REDIS_URL"]))


def damage(folder):
    """Overwrite the length of one key in the append-only file."""
    files = folder.glob("appendonlydir/*.incr.aof")
    (file,) = (path for path in files if b"$6\r\nmiddle" in path.read_bytes())
    file.write_bytes(file.read_bytes().replace(b"$6\r\nmiddle", b"\0\0\0\0middle"))


def _repair(build):
    damage(build.folder / "repaired")
    build.run("repair", "repaired", "--yes", *EMBEDDED)
    with build.up("--data", "repaired", *EMBEDDED) as variables:
        build.expect("repaired", jobs.contents(variables["REDIS_URL"]))


def _drill(build):
    shutil.copy(HERE / "drill.yaml", build.folder)
    build.run("drill", "run", "drill.yaml", "--seed", "1", *EMBEDDED)
    build.expect("drill", build.json("drill", "report"))


def _export(build):
    with build.up("--ephemeral", *EMBEDDED) as variables:
        jobs.add(variables["REDIS_URL"])
        build.expect("export", jobs.contents(variables["REDIS_URL"]))
        for state in ("completed", "failed", "delayed", "prioritized", "waiting"):
            export = ("--export", f"export-{state}.jsonl")
            build.run("queues", "remove", jobs.QUEUE, "--state", state, "--yes", *export)


def _archive(build):
    store = (build.folder / "archive").as_uri()
    with build.up("--data", "archived", *EMBEDDED, "--archive", store) as variables:
        jobs.wait_for_archive(variables["REDIS_URL"])
        jobs.add(variables["REDIS_URL"])
        build.expect("archive", jobs.contents(variables["REDIS_URL"]))
    shutil.rmtree(build.folder / "archived")


def _marker(build):
    with build.up("--ephemeral", *EMBEDDED) as old, build.up("--ephemeral", *EMBEDDED) as new:
        jobs.add(old["REDIS_URL"])
        build.run("migrate", "--from", old["REDIS_URL"], "--to", new["REDIS_URL"], "--yes")
        marker = jobs.contents(new["REDIS_URL"])["sturdis:migrate"]
    (build.folder / "migrate-marker.json").write_text(marker)


def _sentinel(build):
    (build.folder / "sentinel.yaml").write_text("topology: sentinel\n")
    (build.folder / "password").write_text(f"{jobs.PASSWORD}\n")
    (build.folder / "password").chmod(0o600)
    with build.up("--data", "sentinel", *EMBEDDED, *SENTINEL) as variables:
        url = jobs.master_url(variables)
        jobs.add(url)
        build.expect("sentinel", jobs.contents(url))


def _whole_export(build):
    with build.up("--ephemeral", *EMBEDDED) as variables:
        jobs.add(variables["REDIS_URL"])
        build.expect("whole", jobs.contents(variables["REDIS_URL"]))
        build.run("queues", "export", "-o", "whole.jsonl")


def _changes(build):
    """Save the undo files of a retry, a promotion and a repair, and the data that they undo."""
    with build.up("--data", "changed", *EMBEDDED) as variables:
        jobs.add(variables["REDIS_URL"])
        build.run("cli", "zrem", f"bull:{jobs.QUEUE}:prioritized", "5")
        build.expect("changed", jobs.contents(variables["REDIS_URL"]))
        for task, *options in (("retry",), ("promote",), ("repair", "--lost-jobs", "drop")):
            saved = ("--export", f"undo-{task}.jsonl", "--yes", "--bullmq-version", "6")
            build.run("queues", task, jobs.QUEUE, *options, *saved)


def _periodic_exports(build):
    with build.up("--ephemeral", *EMBEDDED) as variables:
        url = variables["REDIS_URL"]
        jobs.add(url)
        build.expect("exports", jobs.contents(url))
        with build.started("archive", "run", "--exports", url, "exports") as archiver:
            while build.attempt("archive", "test", url, "exports", *EMBEDDED).returncode:
                assert archiver.poll() is None
                time.sleep(0.2)


def _kept_copy(build):
    """Promote a server that lacks a write, so that `up` keeps a copy of the one that has it."""
    shutil.copytree(build.folder / "sentinel", build.folder / "promoted")
    with max(build.folder.glob("promoted/server-1/appendonlydir/*.incr.aof")).open("ab") as file:
        file.write(b"*3\r\n$3\r\nSET\r\n$9\r\nonly-here\r\n$1\r\n1\r\n")
    with build.up("--data", "promoted", "--promote", "server-2", *EMBEDDED, *SENTINEL):
        (copy,) = build.folder.glob("promoted/server-1/kept/2*")
    shutil.copytree(copy, build.folder / "kept")
    shutil.rmtree(build.folder / "promoted")
    expected = json.loads((build.folder / "expected/sentinel.json").read_text())
    build.expect("kept", expected | {"only-here": "1"})


def _compose(build):
    compose.prepare(build.folder / "compose")
    build.run(*compose.RENDER)
    with compose.running(build) as call:
        call("add")
        build.expect("compose", call("contents"))


def _new_ids(build):
    """Restore jobs whose ids were used again, which lists their new ids in the state folder."""
    with build.up("--ephemeral", *EMBEDDED) as variables:
        jobs.add(variables["REDIS_URL"])
        build.run("queues", "restore", "export-failed.jsonl", "--new-ids", "--yes")
    assert any(build.folder.glob("state/sturdis/new-ids-*.jsonl"))
