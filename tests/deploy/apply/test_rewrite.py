"""Runs the script that rewrites an append-only file before a takeover."""

import subprocess

import pytest

from sturdis.access.local import ports
from sturdis.deploy.apply import rewrite
from tests.support import shells
from tests.support.servers import is_responding, wait_until

PASSWORD = "hunter2"


@pytest.mark.slow
@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_logs_in_with_a_password_that_only_the_secret_has(server, shell, tmp_path):
    port = ports.free_port()
    image = shells.shell(shell, server, tmp_path, client=True)
    (client,) = (tmp_path / "programs").glob("*-cli")
    binary = client.read_text().split()[2]
    client.write_text(f'#!/bin/sh\nexec {binary} -p {port} "$@"\n')
    options = ("--port", str(port), "--dir", tmp_path, "--requirepass", PASSWORD)
    with subprocess.Popen([server, *options], stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: is_responding(port, process, ""), "the server")
            reply = subprocess.check_output(
                [*image.command, "-c", rewrite.REWRITE_SCRIPT],
                input=f"{PASSWORD}\n",
                env={"PATH": image.path},
                text=True,
            )
        finally:
            process.kill()
    assert "rewriting started" in reply
