"""Creates a watcher for a test server."""

from sturdis.health.watch.run import Watcher, WatchSettings
from sturdis.model.target import TargetRequest
from tests.support.examining import HOST_FINDING_IDS
from tests.support.faults import url_of


def make_watcher(server, folder, ignore=(), **settings):
    accepted = (*HOST_FINDING_IDS, *ignore)
    options = WatchSettings(state=folder / "state", ignore=accepted, **settings)
    return Watcher(TargetRequest(url_of(server)), None, options)
