"""Creates a watcher and an application for a test server."""

from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.model.target import TargetRequest
from tests.support.examining import HOST_FINDING_IDS
from tests.support.export_sites import ExportBackupEnv, application
from tests.support.faults import url_of


def make_watcher(server, folder, ignore=(), **settings):
    accepted = (*HOST_FINDING_IDS, *ignore)
    options = WatchSettings(state=folder / "state", ignore=accepted, **settings)
    return Watcher(TargetRequest(url_of(server)), None, options)


def start_app(server, folder, package="bullmq"):
    return application(ExportBackupEnv(server, folder / "store"), package)


def find_problems(watcher, checks=1):
    notices = (notice for _check in range(checks) for notice in watcher.run_check().notices)
    return {notice.finding.id: notice.finding for notice in notices if notice.kind == "problem"}
