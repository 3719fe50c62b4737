"""Tests that a server in a pod loads a renewed certificate without a restart."""

import shutil
import ssl

import pytest

from sturdis.model.render.pod_scripts import render_probe_script
from tests.support import shells
from tests.support.servers import LOOPBACK
from tests.support.shells import SHELLS
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = pytest.mark.tier("redis-server")


@pytest.mark.slow
@pytest.mark.parametrize("name", SHELLS)
def test_probe_gives_the_server_its_renewed_certificate(name, tmp_path):
    shell = shells.shell(name, shutil.which("redis-server") or "", tmp_path / "image", client=True)
    authority = Authority(tmp_path / "tls")
    files = authority.certificate("tls", LOOPBACK)
    with start_tls_server(tmp_path / "data", authority, files) as server:
        script = tmp_path / "probe.sh"
        folder = str(tmp_path / "tls")
        script.write_text(render_probe_script(server.plain_port, folder, str(tmp_path)))

        def fetch_certificate() -> str:
            assert shell.run(script, "alive").stdout == "PONG\n"
            return ssl.get_server_certificate((LOOPBACK, server.port))

        before = fetch_certificate()
        assert fetch_certificate() == before
        authority.certificate("tls", LOOPBACK)
        assert fetch_certificate() != before
        (tmp_path / "tls/tls.crt").write_text("broken")
        result = shell.run(script, "alive")
        assert result.returncode == 0
        assert "the certificate was not renewed: ERR" in result.stdout
