"""A flow whose keys a test deletes, and the steps that bring it back."""

import json

from tests.support.backup_sites import build_finish_script
from tests.support.running import sturdis

CHILDREN = "bull:reports:report:dependencies"
RESULTS = "bull:reports:report:processed"
WAITING_PARENTS = "bull:reports:waiting-children"


def add_flow(backup_env, completed=0, **options):
    children = [
        {"name": "job", "queueName": "parts", "opts": {"jobId": job, "removeOnComplete": True}}
        for job in "abc"
    ]
    options["jobId"] = "report"
    flow = {"name": "job", "queueName": "reports", "opts": options, "children": children}
    other_job = "await add('parts', { jobId: 'other', delay: 36e5 });"
    finish = build_finish_script("parts", completed)
    backup_env.app(f"await flows.add({json.dumps(flow)}); {other_job} {finish}")


def finish_children(backup_env):
    if waiting := backup_env.server.call("LLEN", "bull:parts:wait"):
        backup_env.app(build_finish_script("parts", waiting))


def assert_parent_is_ready(backup_env):
    backup_env.restart(backup_env.save())
    call = backup_env.server.call
    assert backup_env.unfinished("reports") + call("ZCARD", "bull:reports:prioritized") == 1
    assert not call("EXISTS", WAITING_PARENTS)
    assert call("HLEN", RESULTS) == 3


def requeue_orphans(backup_env, *queues):
    args = (backup_env.url, *queues, "--lost-jobs", "requeue", "--yes")
    return sturdis("queues", "repair", *args, cwd=backup_env.folder)


def undo_repair(backup_env):
    (file,) = backup_env.folder.glob("queues-repair-*.jsonl")
    return sturdis("queues", "restore", backup_env.url, str(file), "--yes")
