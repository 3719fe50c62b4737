"""Backups written by `protect`, with the watcher's state, history, lease and standby token."""

import json
import shutil
import tempfile
from contextlib import contextmanager

from sturdis.health.watch.remote import snapshot
from sturdis.model import formats
from tests.promises import jobs
from tests.promises.alert_samples import values_at
from tests.promises.build import Build
from tests.promises.journal_samples import json_lines
from tests.promises.restore_samples import empty_server, url_of
from tests.support.servers import LOOPBACK, wait_until
from tests.support.watching import build_waiting_queue, hook

KEY_FILE = "keys/first"


def write(build):
    """Add the samples to the folder of `build`."""
    _write_overlapping_deployments(build)
    _write_encrypted_backup(build)
    # A watcher only has this state while it cannot read the backup location.
    partial = snapshot.install_snapshot(build.folder, "redis://redis:6379", None, None)
    (build.folder / "partial-state.json").write_bytes(formats.encode(partial))


@contextmanager
def run_protect(url, backup, webhook, **variables):
    """Run `protect` with an empty disk, as in a new container."""
    with tempfile.TemporaryDirectory() as disk:
        container = Build(disk)
        container.environ.update(
            REDIS_URL=url,
            STURDIS_BACKUP=str(backup),
            STURDIS_NOTIFY=webhook.url,
            STURDIS_NAME="production",
            STURDIS_AUTO_RESTORE="true",
            STURDIS_EVERY="1s",
            STURDIS_LISTEN=f"{LOOPBACK}:0",
            STURDIS_SERVER="embedded",
            **variables,
        )
        with container.started("protect") as process:
            yield process


def read_state(backup):
    """Return the watcher's state in an unencrypted backup, with all its fields."""
    path = backup / "watch-state/state.json.zst"
    return json.loads(json_lines(path)[0]["files"]["state.json"]) if path.exists() else {}


def _write_overlapping_deployments(build):
    """Add `protected`, with undelivered alerts, and its lease while a standby was waiting."""
    backup = build.folder / "protected"
    lease = backup / "watch-state/lease.json.zst"

    def wait_for_notice(path, value):
        wait_until(lambda: value in values_at(read_state(backup), f"outbox.*.*.{path}"), value)

    with empty_server() as server, hook() as webhook:
        webhook.status = 503
        url = url_of(server)
        jobs.add(url)
        server.call_all(build_waiting_queue("reports", 20))
        build.expect(backup.name, jobs.contents(url))
        with run_protect(url, backup, webhook):
            wait_for_notice("kind", "ready")
            wait_for_notice("finding.id", "workers.none")
            with run_protect(url, backup, webhook):
                wait_until(lambda: json_lines(lease)[0]["run_id"], "the standby has an answer")
                shutil.copy(lease, build.folder / "answered-lease.json.zst")


def _write_encrypted_backup(build):
    backup = build.folder / "protected-encrypted"
    variables = {"STURDIS_KEY_FILE": str(build.folder / KEY_FILE), "STURDIS_EXPORTS": "true"}
    with empty_server() as server, hook() as webhook:
        url = url_of(server)
        jobs.add(url)
        build.expect(backup.name, jobs.contents(url))
        with run_protect(url, backup, webhook, **variables):
            wait_until(lambda: "ready" in values_at(webhook.notices, "*.kind"), "it is ready")
