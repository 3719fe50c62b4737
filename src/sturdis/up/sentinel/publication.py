"""How others find the master of a Sentinel deployment, whoever that is."""

from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from msgspec import structs

from sturdis.archive.keys import key_files, recipients
from sturdis.local import members, running
from sturdis.local.ports import LOOPBACK
from sturdis.target import RunningUp, UpServer
from sturdis.up import deployment
from sturdis.up.deployment import UpRequest
from sturdis.up.sentinel.group import Group
from sturdis.up.sentinel.member import Member

if TYPE_CHECKING:
    from sturdis.up.sentinel.archiving import GroupArchive


class Publication:
    """The master's metrics, and its entry among the running `up`.

    Raises:
        PortError: The port of the metrics cannot be listened on.
    """

    def __init__(self, request: UpRequest, archive: "GroupArchive | None" = None) -> None:
        self.archive = archive
        self._request = request
        self._metrics = deployment.listen_for_metrics(request)
        if archive is not None:
            self._metrics.more.append(archive.samples)
        self._entry = ExitStack()
        self._last: UpServer | None = None

    def publish(self, group: Group, master: Member) -> UpServer:
        """Let others find `master` instead of the last one; return how it is reached."""
        copies = ", ".join(members.copies(group.password_file.parent))
        at = structs.replace(
            master.at,
            metrics_url=f"http://{LOOPBACK}:{self._metrics.port}/metrics",
            ephemeral=self._request.ephemeral,
            sentinels=group.addresses,
            note=f"the password is in {group.password_file}" + (copies and f"; kept: {copies}"),
            first_url=master.at.url if self._last is None else self._last.first_url,
            password_file=str(group.password_file),
        )
        # The old entry goes last, so that no command finds none; one of the same port is its file.
        if self._last is not None and self._last.port == at.port:
            self._entry.close()
        store = "" if self.archive is None else str(self.archive.store)
        entry = RunningUp(
            at, self._request.spec, archive=store, key_files=key_files(), recipients=recipients()
        )
        with self._entry.pop_all(), suppress(OSError):  # other commands then need the address
            self._entry.enter_context(running.announced(entry))
        self._last = at
        self._metrics.serve(group.address(master))
        return at

    def close(self) -> None:
        """Withdraw both."""
        self._entry.close()
        self._metrics.close()
