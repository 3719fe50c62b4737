"""A stand-in for the `sturdis` script, for shells: it runs the command in the preloaded process.

It passes on its arguments, environment, directory and standard streams, but no signals. It imports
as little as possible, because its whole purpose is to start quickly.
"""

import json
import os
import socket
import sys

SOCKET = "STURDIS_TEST_PRELOADED"
"""The environment variable with the path at which the preloaded process listens."""

STURDIS = "sturdis.__main__:main"

NUMBER_BYTES = 4


def send_call(arguments, *, streams, env, cwd, program=STURDIS):
    """Start a program. The returned connection receives its process ID, then its exit code."""
    call = {"program": program, "arguments": arguments, "env": env, "cwd": cwd}
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(os.environ[SOCKET])
    socket.send_fds(connection, [b"."], streams)
    connection.sendall(json.dumps(call).encode() + b"\n")
    return connection


def receive_number(connection):
    received = connection.recv(NUMBER_BYTES, socket.MSG_WAITALL)
    if len(received) < NUMBER_BYTES:
        raise ConnectionError("the preloaded process has exited")
    return int.from_bytes(received, signed=True)


if __name__ == "__main__":
    directory = os.getcwd()  # noqa: PTH109  pathlib is slow to import
    with send_call(sys.argv[1:], streams=[0, 1, 2], env=dict(os.environ), cwd=directory) as call:
        _pid = receive_number(call)
        sys.exit(receive_number(call))
