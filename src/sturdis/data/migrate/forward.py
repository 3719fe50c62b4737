"""Listens on the old server's address, and forwards its clients to the new one."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Coroutine, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from typing import Any, TypeVar

import msgspec

from sturdis.access.local import ports
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.connection_errors import CONNECT_TIMEOUT_SECONDS
from sturdis.data.migrate import compatibility
from sturdis.data.migrate.server import MigrationServer
from sturdis.errors import AccessError, MigrateError, SturdisError
from sturdis.model.address import Address

CHUNK_BYTES = 1 << 16
"""Maximum number of bytes per socket read."""

GRACE_SECONDS = 0.5
"""Time allowed for clients to read pending replies when forwarding stops."""

LISTEN_BACKLOG = 512

Result = TypeVar("Result")


class Relay(AbstractContextManager["Relay"]):
    """A TCP proxy that holds accepted connections until `send_to` sets their destination.

    Args:
        hosts: Local addresses to listen on.
        port: The port to listen on.

    Raises:
        OSError: The address cannot be bound.
    """

    def __init__(self, hosts: Sequence[str], port: int) -> None:
        self._destination: Address | None = None
        self._clients: set[asyncio.StreamWriter] = set()
        self._request_tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._has_destination = asyncio.Event()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        with ExitStack() as cleanup:
            cleanup.callback(self._stop)
            start_coroutine = asyncio.start_server(
                self._handle_client, hosts, port, backlog=LISTEN_BACKLOG
            )
            self._server = self._run(start_coroutine)
            cleanup.pop_all()

    @property
    def connection_count(self) -> int:
        """The number of connected clients."""
        return len(self._clients)

    def send_to(self, address: Address) -> None:
        """Forward all pending and future connections to `address`."""
        self._destination = address
        self._loop.call_soon_threadsafe(self._has_destination.set)

    def __exit__(self, *_error: object) -> None:
        self._run(self._close())
        self._stop()

    def _run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def _stop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _close(self) -> None:
        """Stop forwarding commands, let pending replies drain, and close all connections."""
        self._server.close()
        for task in tuple(self._request_tasks):
            task.cancel()
        if self._request_tasks:
            await asyncio.sleep(GRACE_SECONDS)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _handle_client(
        self, requests: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> None:
        """Proxy a client connection until it is closed."""
        connection = client.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._clients.add(client)
        writers = [client]
        try:
            await self._has_destination.wait()
            replies, server = await self._connect_upstream()
            writers.append(server)
            async with asyncio.TaskGroup() as task_group:
                request_task = task_group.create_task(_pipe_stream(requests, server))
                self._request_tasks.add(request_task)
                request_task.add_done_callback(self._request_tasks.discard)
                task_group.create_task(_pipe_stream(replies, client))
        except* OSError:
            pass  # one side is gone, or the server is down
        finally:
            self._clients.discard(client)
            for writer in writers:
                writer.close()

    async def _connect_upstream(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        assert self._destination is not None  # noqa: S101  it is known
        if self._destination.path:
            return await asyncio.open_unix_connection(self._destination.path)
        return await asyncio.open_connection(self._destination.host, self._destination.port)


async def _pipe_stream(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    while chunk := await source.read(CHUNK_BYTES):
        sink.write(chunk)
        await sink.drain()
    with contextlib.suppress(OSError):
        sink.write_eof()


class ForwardedClients(AbstractContextManager["ForwardedClients"]):
    """Clients that keep using the old server's address, which a `Relay` takes over.

    The old server moves to another port.

    Args:
        source: The old server, which runs on this machine.
    """

    def __init__(self, source: MigrationServer) -> None:
        self._source = source
        self._relay: Relay | None = None

    @property
    def connection_count(self) -> int:
        """The number of clients connected to the old address."""
        return 0 if self._relay is None else self._relay.connection_count

    def prepare(self, leader: MigrationServer) -> None:
        """Record the old server's spare port in the marker, so a later run can find the server."""
        marker = leader.inspect().note
        if marker is not None and not marker.spare_port:
            leader.write_marker(msgspec.structs.replace(marker, spare_port=ports.free_port()))

    def hold(self, leader: MigrationServer) -> None:
        """Accept connections at the old address and hold them without forwarding.

        Raises:
            MigrateError: `migrate.clients` if the address cannot be bound.
        """
        marker = leader.inspect().note
        if self._relay is not None or marker is None:
            return
        hosts = self._source.get_bind_addresses()
        self._source.change_port(marker.spare_port)
        try:
            self._relay = Relay(hosts, self._source.usual.port)
        except OSError as error:
            self._source.restore_port()
            raise _listen_error(self._source.usual, error) from error

    def send_to(self, server: MigrationServer) -> None:
        """Forward clients to a server. For the old server, stop the relay to free its port."""
        if server is self._source:
            self.__exit__()
            return
        self.prepare(server)
        self.hold(server)
        if self._relay is not None:
            self._relay.send_to(server.address)

    def see_off(self, _server: MigrationServer) -> Sequence[str]:
        """Return an empty tuple, since all clients connect through the relay."""
        return ()

    def __exit__(self, *_error: object) -> None:
        if self._relay is not None:
            self._relay.__exit__()
            self._relay = None


def require_compatible_access(source: MigrationServer, target: MigrationServer) -> None:
    """Check that forwarded clients could connect and authenticate to the new server.

    Raises:
        MigrateError: `migrate.clients`.
    """
    old = source.address
    new = target.address
    if old.path or (old.tls is None) is not (new.tls is None):
        raise _forwarding_error(
            "only one of the two addresses uses TLS, or the old address is a Unix socket"
        )
    port = source.get_settings(source.port_setting).get(source.port_setting, str(old.port))
    if port != str(old.port):
        raise _forwarding_error(
            f"the old server listens on port {port}, so {source} is a proxy or a mapped port"
        )
    try:  # The relay could bind a wildcard address on any machine, so test the real address.
        with socket.create_connection((old.host, old.port), CONNECT_TIMEOUT_SECONDS) as conn:
            socket.create_server((conn.getpeername()[0], 0), family=conn.family).close()
    except OSError as error:
        raise _listen_error(source.usual, error) from error
    try:
        login = replace(new, username=old.username, password=old.password)
        MigrationServer(login).conn.close()
    except SturdisError as error:
        raise _forwarding_error(
            f"the new server rejects the clients' credentials: {error.why}"
        ) from error
    # A server without a password accepts any password for the default user.
    if _requires_login(source) and not _requires_login(target):
        raise _forwarding_error(
            f"the new server has no password, so anyone who can reach {source} would have full "
            "access to it"
        )


def _requires_login(server: MigrationServer) -> bool:
    try:
        RedisConnection(replace(server.address, username=None, password=None)).close()
    except AccessError:
        return True
    return False


def require_replication(source: MigrationServer, target: MigrationServer) -> None:
    """Refuse to forward if keys must be copied, as clients would wait for the whole copy.

    Raises:
        MigrateError: `migrate.clients`.
    """
    new = target.inspect()
    if new.note is None:
        source.take_inventory()
    old = source.inspect()
    if new.note is None and (why := compatibility.get_copy_reason(old, new)):
        raise _forwarding_error(f"{why}, so clients would be blocked while all keys are copied")
    if new.note is not None and new.note.copying:
        raise _forwarding_error(
            "this migration copies keys, so clients would be blocked until the copy finishes"
        )


def _listen_error(address: Address, error: OSError) -> MigrateError:
    return MigrateError(
        "migrate.clients",
        f"cannot listen on {address}, so clients were not switched",
        why=error.strerror or str(error),
        do="run this command on the old server's machine, as a user with permission to listen "
        "on its port",
    )


def _forwarding_error(why: str) -> MigrateError:
    return MigrateError(
        "migrate.clients",
        "cannot forward clients from the old server to the new one",
        why=why,
        do="run the command without --forward, and stop your clients when it asks you to",
    )
