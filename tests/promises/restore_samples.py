"""Samples of automatic restores, of jobs that a restore left stuck, and of a held-back job."""

import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.promises import jobs
from tests.promises.activity_samples import FLOW_QUEUE, journal_fields, one_line
from tests.promises.journal_samples import json_lines
from tests.support.journals import node_application
from tests.support.servers import LOOPBACK, start_server, wait_until

AUTO_RESTORED = {"auto-restored": (), "auto-restored-exports": ("--exports",)}
"""The backups with automatic restores, and the options that select their mode."""

ADD_A_FLOW_AND_A_SCHEDULER = """
    const children = [{ name: 'part', queueName: 'parts', opts: { jobId: 'child' } }];
    await flows.add({ name: 'report', queueName: 'reports', opts: { jobId: 'parent' }, children });
    await queue('reports').upsertJobScheduler('yearly', { pattern: '0 3 1 7 *' });
    await queue('reports').pause();
"""

HOLD_BACK_A_JOB = """
    const options = { lifo: true, deduplication: { id: 'latest', keepLastIfActive: true } };
    await add('reports', options);
    const worker = new library.Worker('reports', null, { connection, lockDuration: 600000 });
    workers.push(worker);
    await worker.getNextJob('token');
    await add('reports', options);
"""


def write(build):
    """Add the samples to the folder of `build`."""
    for name, mode in AUTO_RESTORED.items():
        _automatic_restores(build, name, mode)
    _journal_with_held_job(build)


@contextmanager
def empty_server(port=0):
    """Run a server without persistence."""
    with (
        tempfile.TemporaryDirectory() as directory,
        start_server(Path(directory), "--repl-diskless-sync-delay", "0", port=port) as server,
    ):
        yield server


def url_of(server):
    return f"redis://{LOOPBACK}:{server.port}"


def _automatic_restores(build, name, mode):
    """Record one restart that is restored, and one that is skipped because of a flush."""
    backup = build.folder / name

    def has_record(state):
        paths = backup.glob("restores/auto-*.zst")
        return any(json_lines(path)[0]["state"] == state for path in paths)

    def is_current():
        return build.attempt("archive", "status", url, name).returncode == 0

    def has_open_losses():
        return bool(build.json("archive", "status", name, statuses=(0, 1))["open_losses"])

    with ExitStack() as stack:
        server = stack.enter_context(empty_server())
        url = url_of(server)
        jobs.add(url)
        with node_application(server.port) as application:
            application(one_line(ADD_A_FLOW_AND_A_SCHEDULER))
        # No restore can bring this child back, so its parent is recorded as stuck.
        server.call("DEL", "bull:parts:child", "bull:parts:wait")
        build.expect(name, jobs.contents(url))

        run_backup = ("archive", "run", url, name, "--auto-restore", "--no-snapshots", *mode)
        with build.started(*run_backup):
            wait_until(is_current, "the backup is current")
            server.kill()
            server = stack.enter_context(empty_server(server.port))
            wait_until(lambda: has_record("restored"), "the jobs are restored")
            wait_until(lambda: not has_open_losses(), "the backup has the restored jobs")
        server.kill()
        stack.enter_context(empty_server(server.port)).call("FLUSHALL")
        with build.started(*run_backup):
            wait_until(lambda: has_record("skipped"), "the second restart is skipped")
            watch = ("watch", url, "--archive", name, "--state", f"{name}-watch", "--once")
            build.run(*watch, statuses=(0, 1))
    assert (backup / "restores/blocked.json.zst").exists()
    build.expect(f"{name}-status", build.json("archive", "status", name, statuses=(1,)))


def _journal_with_held_job(build):
    """Journal a job that `keepLastIfActive` holds back until the active job has finished."""
    backup = build.folder / "journaled-held"
    with empty_server() as server, node_application(server.port) as application:
        application(f"await add('{FLOW_QUEUE}');")
        with build.started("archive", "run", "--exports", url_of(server), backup.name):
            wait_until(lambda: any(backup.glob("exports/*.json")), "an export is stored")
            application(one_line(HOLD_BACK_A_JOB))
            wait_until(lambda: "held" in journal_fields(backup), "the journal has the job")
        build.expect(backup.name, jobs.contents(url_of(server)))
    assert len([*backup.glob("exports/*.json")]) == 1
