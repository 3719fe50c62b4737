"""Publishes the current master of a Sentinel deployment to other commands and to Prometheus."""

from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from msgspec import structs

from sturdis.access.local import members, server_registry
from sturdis.access.local.ports import LOOPBACK
from sturdis.data.archive.stores.keys import get_key_files, get_recipients
from sturdis.deploy.up import deployment
from sturdis.deploy.up.request import UpRequest
from sturdis.deploy.up.sentinel.group import LocalSentinelGroup
from sturdis.deploy.up.sentinel.member import SupervisedMember
from sturdis.model.target import LocalServerInfo, RunningLocalServer

if TYPE_CHECKING:
    from sturdis.deploy.up.sentinel.archiving import GroupArchive


class MasterPublisher:
    """Manages the master's metrics endpoint and its entry in the local server registry.

    Raises:
        PortError: The metrics port cannot be bound.
    """

    def __init__(self, request: UpRequest, archive: "GroupArchive | None" = None) -> None:
        self.archive = archive
        self._request = request
        self._metrics = deployment.listen_for_metrics(request)
        if archive is not None:
            self._metrics.more.append(archive.collect_metrics)
        self._entry = ExitStack()
        self._last_published: LocalServerInfo | None = None

    def publish(self, group: LocalSentinelGroup, master: SupervisedMember) -> LocalServerInfo:
        """Register `master` as the current master and return its connection details."""
        copies = ", ".join(members.list_backups(group.password_file.parent))
        server = structs.replace(
            master.at,
            metrics_url=f"http://{LOOPBACK}:{self._metrics.port}/metrics",
            ephemeral=self._request.ephemeral,
            sentinels=group.addresses,
            note=f"the password is stored in {group.password_file}"
            + (copies and f"\ndata saved during failovers: {copies}"),
            first_url=master.at.url
            if self._last_published is None
            else self._last_published.first_url,
            password_file=str(group.password_file),
        )
        # Remove the old entry last, so that commands always find one. With the same port it is the
        # same file, and must go first.
        if self._last_published is not None and self._last_published.port == server.port:
            self._entry.close()
        store = "" if self.archive is None else str(self.archive.store)
        entry = RunningLocalServer(
            server,
            self._request.spec,
            archive=store,
            key_files=get_key_files(),
            recipients=get_recipients(),
        )
        with self._entry.pop_all(), suppress(OSError):  # other commands then need the address
            self._entry.enter_context(server_registry.register_server(entry))
        self._last_published = server
        self._metrics.serve(group.get_address(master))
        return server

    def close(self) -> None:
        """Remove the registry entry, and close the metrics endpoint."""
        self._entry.close()
        self._metrics.close()
