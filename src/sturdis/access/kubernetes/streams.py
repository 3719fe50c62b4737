"""Opens streams to a pod through the API server and runs commands in its containers."""

import base64
import functools
import json
import os
import secrets
import selectors
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus

import httpcore2
import httpx2
from httpcore2 import NetworkStream
from wsproto import ConnectionType
from wsproto.connection import Connection
from wsproto.events import BytesMessage, CloseConnection, Message, Ping
from wsproto.utilities import LocalProtocolError

from sturdis.access.kubernetes import errors, session
from sturdis.access.kubernetes.api import Cluster
from sturdis.errors import ClusterError
from sturdis.model.commands import Commands
from sturdis.model.manifests import Ref

PROTOCOL = "v4.channel.k8s.io"
"""The channel multiplexing protocol, supported since Kubernetes 1.4."""

HANDSHAKE_SECONDS = 10.0
"""Timeout for connecting through the API server and kubelet and receiving the first bytes."""

READ_BYTES = 1 << 16


@dataclass
class Stream:
    """Encodes and decodes WebSocket frames. The caller performs the I/O on `network`."""

    network: NetworkStream
    _frames: Connection
    _part: bytes = b""

    def encode(self, channel: int, data: bytes) -> bytes:
        """Return the frame that sends `data` on a channel."""
        return self._frames.send(BytesMessage(bytes((channel,)) + data))

    def close_frame(self) -> bytes:
        """Return a close frame, or empty bytes if the stream is already closed."""
        try:
            return self._frames.send(CloseConnection(code=1000))
        except LocalProtocolError:
            return b""

    def decode(self, data: bytes) -> tuple[list[tuple[int, bytes]], bytes, bool]:
        """Decode received bytes.

        Returns:
            A tuple of the (channel, message) pairs, the bytes to send in response, and
            whether the stream has ended.
        """
        messages = []
        reply = b""
        ended = not data
        self._frames.receive_data(data or None)
        for event in self._frames.events():
            if isinstance(event, Ping):
                reply += self._frames.send(event.response())
            elif isinstance(event, CloseConnection):
                ended = True
            elif isinstance(event, Message):
                self._part += event.data.encode() if isinstance(event.data, str) else event.data
                if event.message_finished and self._part:
                    messages.append((self._part[0], self._part[1:]))
                if event.message_finished:
                    self._part = b""
        return messages, reply, ended


@contextmanager
def open_stream(
    cluster: Cluster, pod: Ref, part: str, params: Sequence[tuple[str, str]]
) -> Iterator[Stream]:
    """Yield a WebSocket to a pod's subresource, such as `exec`, and close it after the block.

    Raises:
        ClusterError: The API server or the kubelet rejects the request.
    """
    where = f"pods/{part} of {pod.name}"
    try:
        with cluster.stream(
            f"{session.resource_path(pod)}/{part}",
            params=list(params),
            headers=_build_handshake_headers(),
            timeout=HANDSHAKE_SECONDS,
        ) as response:
            if response.status_code != HTTPStatus.SWITCHING_PROTOCOLS:
                reply = _parse_error_body(response.read())
                raise errors.request_rejected_error(
                    status=response.status_code,
                    answer=reply,
                    verb="get",
                    what=where,
                    commands=cluster.commands,
                )
            yield Stream(response.extensions["network_stream"], Connection(ConnectionType.CLIENT))
    except httpx2.TransportError as error:
        raise errors.unreachable_error(cluster.server, error, cluster.commands) from error


def _build_handshake_headers() -> dict[str, str]:
    return {
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Key": base64.b64encode(secrets.token_bytes(16)).decode(),
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Protocol": PROTOCOL,
    }


def _parse_error_body(body: bytes) -> dict[str, object]:
    try:
        reply = json.loads(body)
    except ValueError:
        return {"message": body.decode(errors="replace").strip()}
    return reply if isinstance(reply, dict) else {"message": str(reply)}


# Channel numbers for the command's output and exit status.
STDOUT = 1
STDERR = 2
STATUS_CHANNEL = 3

MAX_OUTPUT_BYTES = 16 << 20
"""Maximum size of a program's output."""

UNKNOWN_EXIT_CODE = -1
"""Exit code used when a command fails without reporting one or is left running."""


@dataclass(frozen=True)
class ExecResult:
    """The exit code and output of a command run in a container."""

    status: int
    out: bytes
    err: bytes


def exec_in_pod(
    cluster: Cluster,
    pod: Ref,
    container: str,
    command: Sequence[str],
    *,
    seconds: float,
    line: bytes | None = None,
) -> ExecResult:
    """Run a command in a container and return its output.

    Args:
        cluster: The cluster.
        pod: The pod.
        container: The container name.
        command: The command and its arguments. No shell is used.
        seconds: The timeout. The command is not killed when it expires.
        line: A line to send to stdin. Unlike arguments, it is not audit-logged.

    Raises:
        ClusterError: Access is denied, the container is not running, or the command
            timed out.
    """
    params = [("command", arg) for arg in command]
    params += [("container", container), ("stdout", "true"), ("stderr", "true")]
    if line is not None:
        params.append(("stdin", "true"))
    output = {STDOUT: b"", STDERR: b"", STATUS_CHANNEL: b""}
    make_error = functools.partial(exec_failed_error, cluster.commands, pod, container)
    deadline = time.monotonic() + seconds
    with open_stream(cluster, pod, "exec", params) as stream:
        unsent = b"" if line is None else stream.encode(STDIN, line + b"\n")
        ended = False
        while not ended and not output[STATUS_CHANNEL]:
            try:
                remaining = max(0.001, deadline - time.monotonic())
                if unsent:
                    stream.network.write(unsent, timeout=remaining)
                    unsent = b""
                received = stream.network.read(READ_BYTES, timeout=remaining)
                messages, reply, ended = stream.decode(received)
                stream.network.write(reply, timeout=remaining)
            except (httpcore2.NetworkError, httpcore2.TimeoutException) as error:
                raise errors.connection_lost_error(cluster.server, error) from error
            for channel, data in messages:
                output[channel] = output.get(channel, b"") + data
            if sum(map(len, output.values())) > MAX_OUTPUT_BYTES:
                raise make_error(f"the command printed more than {MAX_OUTPUT_BYTES >> 20} MiB")
    return ExecResult(
        parse_exit_status(output[STATUS_CHANNEL], make_error), output[STDOUT], output[STDERR]
    )


def parse_exit_status(ending: bytes, because: Callable[[str], ClusterError]) -> int:
    """Return a program's exit status.

    Args:
        ending: The message received on `STATUS_CHANNEL`.
        because: Builds the error to raise from a reason string.

    Raises:
        ClusterError: `cluster.refused` if the command did not start or did not exit.
    """
    if not ending:
        raise because("the connection closed before the command exited")
    status = json.loads(ending)
    if status.get("status") == "Success":
        return 0
    if status.get("reason") != "NonZeroExitCode":
        raise because(str(status.get("message", "")).strip())
    causes = (status.get("details") or {}).get("causes") or ()
    codes = (cause.get("message", "") for cause in causes if cause.get("reason") == "ExitCode")
    return next((int(code) for code in codes if code.isdecimal()), UNKNOWN_EXIT_CODE)


def exec_failed_error(commands: Commands, pod: Ref, container: str, why: str) -> ClusterError:
    """Build the error for a command that could not be run in a container."""
    exec_args = ("exec", pod.name, "-c", container, "--", "true")
    return ClusterError(
        "cluster.refused",
        f"cannot run a command in container {container} of {pod.name}",
        why=why,
        do="check whether kubectl can run a command there:\n"
        f"  {commands.kubectl(*exec_args, namespace=pod.namespace)}",
    )


STDIN = 0
"""The channel number for standard input."""


def exec_interactive(
    cluster: Cluster,
    pod: Ref,
    container: str,
    command: Sequence[str],
    *,
    given: int,
    wrote: Callable[[int, bytes], None],
    last: bytes | None = None,
    terminal: bool = False,
) -> int:
    """Run an interactive command in a container and return its exit code.

    Args:
        cluster: The cluster.
        pod: The pod.
        container: The container name.
        command: The command and its arguments. No shell is used.
        given: The file descriptor to read input from.
        wrote: Called with the channel (`STDOUT` or `STDERR`) and the output data.
        last: Data to send when `given` reaches EOF. If None, the command is left
            running at EOF and `UNKNOWN_EXIT_CODE` is returned.
        terminal: Whether to allocate a TTY, which sends all output to `STDOUT`.

    Raises:
        ClusterError: Access is denied, the container is not running, or the
            connection was lost.
    """
    options = {"container": container, "stdin": "true", "stdout": "true"}
    options["tty" if terminal else "stderr"] = "true"
    params = [*(("command", arg) for arg in command), *options.items()]
    with open_stream(cluster, pod, "exec", params) as stream:
        program = _AttachedProgram(stream, given, wrote, last)
        try:
            program.run()
        except (httpcore2.NetworkError, httpcore2.TimeoutException) as error:
            raise errors.connection_lost_error(cluster.server, error) from error
    if program.is_left:
        return UNKNOWN_EXIT_CODE
    make_error = functools.partial(exec_failed_error, cluster.commands, pod, container)
    return parse_exit_status(program.ending, make_error)


class _AttachedProgram:
    """Relays a remote program's input and output, in one thread, until either side closes."""

    def __init__(
        self,
        stream: Stream,
        input_fd: int,
        on_output: Callable[[int, bytes], None],
        final_input: bytes | None,
    ) -> None:
        self._stream = stream
        self._input_fd = input_fd
        self._on_output = on_output
        self._final_input = final_input
        self.ending = b""
        self.is_left = False
        """Whether the program was left running."""

    def run(self) -> None:
        remote = self._stream.network.get_extra_info("socket")
        ended = self._receive()  # the handshake may have buffered data beyond its response
        with selectors.DefaultSelector() as selector:
            selector.register(remote, selectors.EVENT_READ)
            selector.register(self._input_fd, selectors.EVENT_READ)
            while not (ended or self.ending or self.is_left):
                for key, _events in selector.select():
                    if key.fileobj is remote:
                        ended = self._receive() or self._receive_buffered(remote)
                    elif not self._send_input():
                        selector.unregister(self._input_fd)

    def _send_input(self) -> bool:
        """Send any available input. Return False on EOF."""
        data = os.read(self._input_fd, READ_BYTES)
        if not data and self._final_input is None:
            self.is_left = True
            self._write(self._stream.close_frame())
        elif data or self._final_input:
            self._write(self._stream.encode(STDIN, data or self._final_input or b""))
        return bool(data)

    def _receive_buffered(self, remote: object) -> bool:
        """Read data buffered by TLS, which `select` misses. Return whether the stream ended."""
        while isinstance(remote, ssl.SSLSocket) and remote.pending():
            if self._receive():
                return True
        return False

    def _receive(self) -> bool:
        """Receive output and pass it on. Return whether the stream ended."""
        received = self._stream.network.read(READ_BYTES, timeout=HANDSHAKE_SECONDS)
        messages, reply, ended = self._stream.decode(received)
        if reply:
            self._write(reply)
        for channel, data in messages:
            if channel == STATUS_CHANNEL:
                self.ending += data
            elif channel in {STDOUT, STDERR} and data:
                self._on_output(channel, data)
        return ended

    def _write(self, frame: bytes) -> None:
        self._stream.network.write(frame, timeout=HANDSHAKE_SECONDS)
