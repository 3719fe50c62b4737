"""The archiver's pod in each kind of deployment, and the pod that runs a command for --context."""

from pathlib import Path

import click
import pytest

from sturdis.access.local.server_registry import state_folder
from sturdis.cli import main
from sturdis.cli.shared.in_cluster import (
    build_pod_args,
    build_pod_environ,
    iter_implied_args,
    to_posix_timezone,
)
from sturdis.data.restore.in_cluster import get_startup_failure
from sturdis.errors import SpecError, UsageError
from sturdis.model import pod_caller
from sturdis.model.commands import Commands, render_command
from sturdis.model.pod_caller import CALLER_ENV_VAR
from sturdis.model.render import objects, task_pod
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure

STORE = "s3://jobs/redis"
TARGET = "redis://sturdis@redis-headless.redis.svc:26379"
OWN = "--server=/engine/server --target=URL"
SAFE = "age1ujky8htwzg0an7xte0rtm7zj5sqpes9sxpjgd3stlt5grnuz0yksv04ad8"
OF_A_ROLE = "serviceAccount: backup, region: eu-west-1, endpoint: 'https://s3.corp', caSecret: corp"


def render_manifests(keys="secret: bucket", more=""):
    text = f"archive: {{store: '{STORE}', {keys}}}\ntools: {{image: 'sturdis:1'}}\n{more}"
    return objects.deployment(parse(text, source="sturdis.yaml"))


def test_backup_process_and_task_get_service_account_and_only_the_ca_certificate():
    manifests = render_manifests(OF_A_ROLE)
    task = task_pod.build_pod("task", manifests["archive.yaml"], manifests["statefulset.yaml"], {})
    for pod in (manifests["archive.yaml"]["spec"]["template"]["spec"], task["spec"]):
        (container,) = pod["containers"]
        environ = {entry["name"]: entry.get("value") for entry in container["env"]}
        assert pod["serviceAccountName"] == "backup"
        assert pod["securityContext"]["fsGroup"] == 65532
        assert environ["AWS_REGION"] == "eu-west-1"
        assert environ["AWS_ENDPOINT_URL"] == "https://s3.corp"
        (volume,) = (entry for entry in pod["volumes"] if "secret" in entry)
        (item,) = volume["secret"]["items"]
        (mount,) = (entry for entry in container["volumeMounts"] if entry["name"] == volume["name"])
        assert environ["AWS_CA_BUNDLE"] == f"{mount['mountPath']}/{item['path']}"


def test_only_backup_process_and_task_get_the_key_and_old_images_reject_it():
    manifests = render_manifests(f"keySecret: sealed, recipients: [{SAFE}]")
    task = task_pod.build_pod("task", manifests["archive.yaml"], manifests["statefulset.yaml"], {})
    archiver = manifests["archive.yaml"]["spec"]["template"]["spec"]
    for pod in (archiver, task["spec"]):
        (container,) = pod["containers"]
        (volume,) = (entry for entry in pod["volumes"] if "secret" in entry)
        (mount,) = (entry for entry in container["volumeMounts"] if entry["name"] == volume["name"])
        path = f"{mount['mountPath']}/{volume['secret']['items'][0]['path']}"
        assert {"name": "STURDIS_KEY_FILE", "value": path} in container["env"]
        assert {"name": "STURDIS_RECIPIENTS", "value": SAFE} in container["env"]
    assert f"--key-file {path} --recipient {SAFE}" in " ".join(archiver["containers"][0]["args"])
    assert task_pod.extract_backup_endpoints(manifests["archive.yaml"]).store == STORE
    assert [name for name, manifest in manifests.items() if "sealed" in str(manifest)] == [
        "archive.yaml"
    ]
    with pytest.raises(SpecError) as exc_info:
        render_manifests(f"recipients: [{SAFE}]")
    assert "requires keySecret" in exc_info.value.why


def test_task_is_a_server_client_and_not_a_backup_endpoint():
    manifests = render_manifests(more="access: {networkPolicy: true}")
    task = task_pod.build_pod("task", manifests["archive.yaml"], None, {})
    labels = task["metadata"]["labels"].items()
    admitted = manifests["networkpolicy.yaml"]["spec"]["ingress"][0]["from"][0]["podSelector"]
    assert admitted["matchLabels"].items() <= labels
    assert not manifests["archive-service.yaml"]["spec"]["selector"].items() <= labels
    assert "initContainers" not in task["spec"]


def test_group_is_reached_by_sentinels_and_keeps_the_backup_owner():
    closed = "access: {passwordSecret: logins}"
    single, group = (
        render_manifests(more=extra_yaml)["archive.yaml"]
        for extra_yaml in (closed, "topology: sentinel")
    )
    assert task_pod.extract_backup_endpoints(group) == task_pod.BackupEndpoints(STORE, TARGET)
    arguments = group["spec"]["template"]["spec"]["containers"][0]["args"]
    assert arguments[-2] == task_pod.extract_backup_endpoints(single).target


def test_sentinel_group_rejects_max_loss():
    with pytest.raises(SpecError, match=r"archive\.maxLoss"):
        render_manifests("maxLoss: 10s", "topology: sentinel")


@pytest.fixture
def called_from_outside():
    endpoints = task_pod.BackupEndpoints(STORE, TARGET)
    pod_caller.set_caller(build_pod_environ(Commands(context="prod"), endpoints)[CALLER_ENV_VAR])
    yield
    pod_caller.set_caller(None)


@pytest.mark.parametrize(
    ("verb", "args", "shown"),
    [
        ("restore", f"{STORE} --to ab12:7 --into {TARGET} --replace", "--to ab12:7"),
        ("restore", f"{STORE} --loss 1 --into redis://other:6379", "--loss 1"),
        ("restore", f"{TARGET} {STORE} --server {task_pod.SERVER_BINARY_PATH} --yes", "--yes"),
        ("restore", f"{STORE} --queue STORE --into TARGET", "--queue STORE"),
        ("restore", f"{STORE}/old --yes", f"{STORE}/old --yes"),
        ("restore", f"{STORE} --into DIR", None),
        ("archive prune", f"--keep 3d --yes {STORE}", "--keep 3d --yes"),
        ("archive list", "STORE", ""),
        ("archive run", f"{TARGET} {STORE}", None),
        ("doctor", f"{TARGET} --archive {STORE}", ""),
        ("queues resume", f"{TARGET} STORE", "STORE"),
        ("queues retry", "redis://redis:6379/2 mails 5", None),
        ("cli", f"{TARGET} get redis://key", "get redis://key"),
        ("up", f"--archive {STORE}", None),
    ],
)
def test_pod_suggests_commands_that_work_locally(called_from_outside, verb, args, shown):
    expected = args if shown is None else f"--context prod {shown}"
    assert render_command(verb, args.split()) == f"sturdis {verb} {expected}".strip()


def test_pod_shows_the_path_of_the_downloaded_file(called_from_outside):
    path = Path(f"{task_pod.NEW_IDS_PATH_PREFIX}1.jsonl")
    assert pod_caller.format_state_path(path) == str(state_folder() / path.name)


def build_pod_command(line):
    """Return the command line that the pod gets for one that is typed with --context."""
    ctx = click.Context(main.group)
    args = [*line.split(), "--context", "prod", "-n", "jobs"]
    while isinstance(group := ctx.command, click.Group):
        name = args.pop(0)
        command = group.get_command(ctx, name)
        ctx = click.Context(command, ctx, name)
    command.parse_args(ctx, args)
    return " ".join(
        [*build_pod_args(ctx), *iter_implied_args(ctx, task_pod.BackupEndpoints(STORE, "URL"))]
    )


@pytest.mark.parametrize(
    ("line", "sent"),
    [
        ("archive list --json", f"archive list --json -- {STORE}"),
        ("archive test", f"archive test {OWN} -- {STORE}"),
        ("archive log --losses", f"archive log --losses -- {STORE}"),
        ("restore --all-queues", f"restore --all-queues {OWN} -- {STORE}"),
        (
            "archive missing --since 1h",
            f"archive missing --since=3600.000000s {OWN} -- {STORE}",
        ),
        (
            "restore s3://old --to 2026-12-17T14:02+01:00 --no-pause -y",
            f"restore --to=2026-12-17T13:02:00.000Z --no-pause --yes {OWN} --replace -- s3://old",
        ),
        (
            "restore --queue a --queue b",
            f"restore --queue=a --queue=b {OWN} -- {STORE}",
        ),
        (
            "queues retry mails 7 --history --reason x --since 2026-12-17T14:02+01:00",
            (
                "queues retry --reason=x --since=2026-12-17T13:02:00+00:00 --history --target=URL "
                f"--archive={STORE} -- mails 7"
            ),
        ),
        ("queues find --history", f"queues find --history --target=URL --archive={STORE} --"),
    ],
)
def test_pod_gets_typed_arguments_and_deployment_addresses(line, sent):
    assert build_pod_command(line) == sent


@pytest.mark.parametrize("line", ["restore --into here", "archive missing --export jobs.jsonl"])
def test_rejects_local_files(line):
    with pytest.raises(UsageError, match="cannot be combined with --context"):
        build_pod_command(line)


def test_pod_gets_the_local_time_zone_with_dst():
    assert to_posix_timezone(":Europe/Berlin") == "CET-1CEST,M3.5.0,M10.5.0/3"


@pytest.mark.parametrize(
    ("state", "why"),
    [
        ({"waiting": {"reason": "PodInitializing"}}, ""),
        ({"terminated": {"reason": "Completed", "exitCode": 0}}, ""),
        ({"waiting": {"reason": "ErrImagePull", "message": "404"}}, "server: ErrImagePull: 404"),
        ({"terminated": {"reason": "Error", "exitCode": 1}}, "server: Error"),
    ],
)
def test_pod_that_cannot_start_is_not_waited_for(state, why):
    status = {"phase": "Pending", "initContainerStatuses": [{"name": "server", "state": state}]}
    assert get_startup_failure({"status": status}) == why
