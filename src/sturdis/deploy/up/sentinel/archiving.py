"""Back up a local Sentinel group from one of its replicas, for `up --archive`."""

from collections.abc import Callable
from contextlib import ExitStack

from sturdis.access.local import archives, members
from sturdis.access.local.data_folder import AOF_FOLDER
from sturdis.access.metrics.samples import MetricSample
from sturdis.data.archive.notices import Notice
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.writer.replicas import ReplicaSelector
from sturdis.deploy.up.archiving import run_archiver
from sturdis.deploy.up.request import UpRequest
from sturdis.deploy.up.sentinel.group import GroupContext, LocalSentinelGroup
from sturdis.model.address import Address


class GroupArchive:
    """A single backup for a Sentinel group that continues across failovers.

    It is recorded under the first server.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: The backup location is unavailable and no server has data.
    """

    def __init__(
        self, request: UpRequest, address: str, site: GroupContext, notify: Callable[[Notice], None]
    ) -> None:
        self._request = request
        self._notify = notify
        self._folder = site.path / members.SERVERS[0]
        self._exit_stack = ExitStack()
        self._samples: Callable[[], list[MetricSample]] | None = None
        self.store = open_store(address)
        archives.load_archive_record(self._folder)  # fail early if a newer version wrote the record
        if not any((site.path / name / AOF_FOLDER).exists() for name in members.SERVERS):
            segments.open_for_writing(self.store)

    def start(self, group: LocalSentinelGroup, find_master: Callable[[], Address]) -> None:
        """Start the backup process if it is not already running."""
        if self._samples is not None:
            return
        first = group.get_address(group.servers[0])
        running = run_archiver(
            self._request,
            self._folder,
            self.store,
            address=first,
            notify=self._notify,
            program=group.program,
            find_server=ReplicaSelector(find_master),
            recorded_as=str(first.without_login()),
        )
        self._samples = self._exit_stack.enter_context(running)

    def collect_metrics(self) -> list[MetricSample]:
        """Return the backup metrics."""
        return [] if self._samples is None else self._samples()

    def close(self) -> None:
        """Flush pending writes and stop the backup process."""
        self._exit_stack.close()
