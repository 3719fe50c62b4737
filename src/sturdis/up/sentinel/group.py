"""Prepares a Sentinel deployment on this machine: folders, ports, first master, configurations."""

import subprocess
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from queue import SimpleQueue

from msgspec import structs

from sturdis import liveness
from sturdis import spec as specs
from sturdis.address import Address, Sentinels
from sturdis.liveness import Limits
from sturdis.local import data_folder, ports
from sturdis.local.data_folder import DataFolder
from sturdis.local.ports import LOOPBACK, ProbeAddress
from sturdis.local.process import Adopted
from sturdis.redis.sentinels import SentinelLinks
from sturdis.render import sentinel_conf
from sturdis.render.redis_conf import ServerSetup
from sturdis.render.sentinel_conf import SentinelSetup
from sturdis.servers import REDIS_PORT, Offer
from sturdis.up import deployment
from sturdis.up.deployment import UpRequest
from sturdis.up.host import LocalHost
from sturdis.up.sentinel import first_master, layout
from sturdis.up.sentinel.layout import Parts
from sturdis.up.sentinel.member import GroupEvent, Member
from sturdis.up.sentinel.server import ReplicatedServer

ASKED_EVERY = 1.0
"""Seconds between two SIGTERMs to what a killed `up` left running."""


@dataclass(frozen=True)
class Group:
    """The processes of a deployment, none of which runs yet."""

    servers: Sequence[Member]
    sentinels: Sequence[Member]
    master: Member
    """The first."""
    addresses: Sentinels
    links: SentinelLinks
    password: str
    password_file: Path
    events: "SimpleQueue[GroupEvent]"
    stopping: threading.Event
    """Set when the deployment ends: a server that ended needs no new master then."""

    def address(self, member: Member) -> Address:
        """Return where a member answers, with the password."""
        return Address(member.at.host, member.at.port, password=self.password)


def prepare(request: UpRequest, stack: ExitStack) -> Group:
    """Prepare what `request` asks for; `stack` releases it.

    Raises:
        SturdisError: As `deployment.prepare`, and `spec.topology`: the folder has the data of a
            single server.
    """
    path = _folder(request, stack)
    usual = 0 if request.ephemeral else REDIS_PORT
    wanted = usual if request.port is None else request.port
    parts = layout.open_parts(path, request.spec.name, wanted)
    password = layout.open_password(path, request.password)
    watching = [
        _opened(layout.sentinel_folder(path, number), stack)
        for number in range(len(parts.sentinels))
    ]
    folders = [
        _opened(layout.server_folder(path, number), stack) for number in range(len(parts.servers))
    ]
    for port in (*parts.servers, *(peer.port for peer in parts.sentinels)):
        ports.claim(port, option="--port and a new --data")
    first = _first_master(path, parts)
    offer = deployment.choose_server(request, folders[first])
    same = replace(request, server=offer.server.path)
    for folder in folders:  # which may have data that this server cannot read
        deployment.choose_server(same, folder)
    addresses = Sentinels(
        parts.master_name, tuple(Address(LOOPBACK, peer.port) for peer in parts.sentinels)
    )
    links = SentinelLinks(
        parts.master_name, [replace(at, password=password) for at in addresses.addresses]
    )
    stack.callback(links.close)
    making = _Making(request, parts, password, SimpleQueue(), threading.Event(), links)
    servers = [making.server(folder, offer, number, first) for number, folder in enumerate(folders)]
    sentinels = [
        making.sentinel(folder, offer, number, first) for number, folder in enumerate(watching)
    ]
    return Group(
        servers,
        sentinels,
        servers[first],
        addresses,
        links,
        password,
        path / layout.PASSWORD,
        making.events,
        making.stopping,
    )


def _folder(request: UpRequest, stack: ExitStack) -> Path:
    if request.ephemeral:
        with data_folder.refusing(Path(tempfile.gettempdir())):
            return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sturdis-")))
    return deployment.folder_of(request)


def _opened(path: Path, stack: ExitStack) -> DataFolder:
    """Open a member's folder. What a killed `up` left running there is ended first.

    Sentinels are opened before servers, so that they promote none of those that end.
    """
    folder = data_folder.open_folder(path, adopt=True)
    if folder.left_behind is not None:
        _end(Adopted(folder.left_behind))
        folder.close()
        folder = data_folder.open_folder(path)
    return stack.enter_context(closing(folder))


def _end(process: Adopted) -> None:
    """End a server or sentinel: a replica that writes its first file ignores SIGTERM until then."""
    until = time.monotonic() + liveness.STOP_SECONDS
    while time.monotonic() < until:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(ASKED_EVERY)
            return
    process.kill()
    process.wait()


def _first_master(path: Path, parts: Parts) -> int:
    """Return the first master, having given it the newest data."""
    known = _known_master(path, parts)
    folders = [layout.server_folder(path, number) for number in range(len(parts.servers))]
    newest = first_master.choose([layout.evidence(folder) for folder in folders], known)
    first = newest if known is None else known
    if newest != first:
        layout.hand_over(folders[newest], folders[first])
    for number, folder in enumerate(folders):
        # One that may never have copied this master can have writes that no other has.
        if number != first and (known is None or layout.last_role(folder) == "master"):
            layout.set_aside(folder)
    return first


def _known_master(path: Path, parts: Parts) -> int | None:
    """Return the master after the latest failover that a sentinel wrote down."""
    files = [
        layout.sentinel_folder(path, number) / layout.CONF for number in range(len(parts.sentinels))
    ]
    texts = [file.read_text(errors="replace") for file in files if file.exists()]
    known = [sentinel_conf.known_master(text, parts.master_name) for text in texts]
    latest = max((master for master in known if master is not None), default=None)
    return None if latest is None else parts.servers.index(latest.port)


@dataclass(frozen=True)
class _Making:
    """Makes the members of a deployment."""

    request: UpRequest
    parts: Parts
    password: str
    events: "SimpleQueue[GroupEvent]"
    stopping: threading.Event
    links: SentinelLinks

    def server(self, folder: DataFolder, offer: Offer, number: int, first: int) -> Member:
        port = self.parts.servers[number]
        setup = ServerSetup(str(folder.path), LOOPBACK, port, self.password)
        spec = self.request.spec
        replicated = ReplicatedServer(spec, offer.server, folder, setup, self.links, self.stopping)
        replicated.copy_from(None if number == first else (LOOPBACK, self.parts.servers[first]))
        deployment.remember(folder, offer)
        place = ProbeAddress(LOOPBACK, port, folder.conf, self.password)
        host = LocalHost(offer.server, folder, place, before_start=replicated.before_start)
        limits = Limits(start=liveness.start_budget(specs.maxmemory(spec)))
        return self._member(folder, offer, port, host, limits)

    def sentinel(self, folder: DataFolder, offer: Offer, number: int, first: int) -> Member:
        deployment.remember(folder, offer)
        folder = replace(folder, conf_name=layout.CONF)
        me = self.parts.sentinels[number]
        if not folder.conf.exists():
            master = self.parts.servers[first]
            setup = SentinelSetup(
                folder=str(folder.path),
                bind=LOOPBACK,
                me=me,
                peers=[(LOOPBACK, peer) for peer in self.parts.sentinels if peer != me],
                master_name=self.parts.master_name,
                master=(LOOPBACK, master),
                replicas=[(LOOPBACK, port) for port in self.parts.servers if port != master],
                password=self.password,
            )
            folder.write_conf(sentinel_conf.sentinel_conf(setup))
        else:  # the folder may have been moved or copied
            with data_folder.refusing(folder.path):
                text = folder.conf.read_text(errors="surrogateescape")
            if (moved := sentinel_conf.relocated(text, str(folder.path))) != text:
                folder.replace_conf(moved)
        place = ProbeAddress(LOOPBACK, me.port, folder.conf, self.password)
        host = LocalHost(
            offer.server, folder, place, arguments=("--sentinel",), before_start=lambda _life: None
        )
        return self._member(folder, offer, me.port, host, Limits())

    def _member(
        self, folder: DataFolder, offer: Offer, port: int, host: LocalHost, limits: Limits
    ) -> Member:
        at = deployment.describe(self.request, folder, offer, port, 0)
        at = structs.replace(at, password_required=True)
        return Member(folder.path.name, at, host, limits, self.events)
