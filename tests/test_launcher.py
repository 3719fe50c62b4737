"""The npm launcher under real package managers, and how the manual and advice start it.

The package of the platform is a stand-in whose Python is that of the tests. The registry is one on
loopback, which has no packages. tests/npm tries the packages that are really built.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from sturdis import __version__
from tests import documents, tiers
from tests.documents import ROOT
from tests.support.servers import LOOPBACK

DOWNLOADING = re.compile(
    r"\b(npx|pnpx|bunx|bun x|npm (exec|x)|(pnpm|yarn) dlx|npm (i|install|add)|(pnpm|yarn|bun) add)"
    r"( +-\S*)* +(--package=)?sturdis\b"
)
"""A command that looks for the name in a registry, at least where Sturdis is not installed."""

ECHO = '#!/bin/sh\nshift; echo "started as $STURDIS_COMMAND with $*"\n'
REAL = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n'

SCRIPTS = {"redis": "sturdis up", "test": "sturdis up --ephemeral -- jest"}


class EmptyRegistry(BaseHTTPRequestHandler):
    def log_message(self, *_args):
        pass

    def do_GET(self):
        self.server.requests.append(self.path)
        self.send_error(404)


class Project:
    """A Node project with a workspace, whose package managers know only the empty registry."""

    def __init__(self, folder, registry):
        self.folder = folder / "project"
        self.registry = registry
        workspace = self.folder / "app"
        workspace.mkdir(parents=True)
        common = {"version": "1.0.0", "private": True, "scripts": SCRIPTS}
        (self.folder / "package.json").write_text(json.dumps(common | {"workspaces": ["app"]}))
        (workspace / "package.json").write_text(json.dumps(common | {"name": "app"}))
        url = f"http://{LOOPBACK}:{registry.server_port}"
        folders = (
            ROOT / "tests/bullmq/node_modules/yarn/bin",
            os.path.dirname(shutil.which(tiers.program("node"))),  # noqa: PTH120
            os.defpath,
        )
        self.environ = {
            "PATH": os.pathsep.join(map(str, folders)), "HOME": str(folder), "TMPDIR": str(folder),
            "npm_config_registry": url, "YARN_REGISTRY": url, "npm_config_update_notifier": "false",
        }  # fmt: skip

    def install(self, python=ECHO):
        modules = self.folder / "node_modules"
        platform = self.run("node -p \"process.platform + '-' + process.arch\"").stdout.strip()
        shutil.copytree(ROOT / "npm", modules / "sturdis")
        program = modules / f"sturdis-{platform}/python/bin/python3"
        program.parent.mkdir(parents=True)
        program.write_text(python)
        for package in modules.iterdir():
            manifest = {"name": package.name, "version": __version__}
            (package / "package.json").write_text(json.dumps(manifest))
        (modules / ".bin").mkdir()
        (modules / ".bin/sturdis").symlink_to("../sturdis/sturdis.js")
        for executable in (program, modules / "sturdis/sturdis.js"):
            executable.chmod(0o755)

    def run(self, line):
        return subprocess.run(
            ["sh", "-c", line],
            cwd=self.folder,
            env=self.environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )


@pytest.fixture
def project(tmp_path):
    with ThreadingHTTPServer((LOOPBACK, 0), EmptyRegistry) as registry:
        registry.requests = []
        threading.Thread(target=registry.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield Project(tmp_path, registry)
        finally:
            registry.shutdown()


def extract_advice(done):
    """Return the command that an error of the launcher, or of Sturdis itself, suggests."""
    return re.search(r"(?m)^  Fix:.*\n    (.*)", done.stderr)[1]


@pytest.mark.slow
@pytest.mark.pure
def test_no_page_example_or_source_starts_a_download_of_sturdis():
    paths = {*documents.DOCUMENTS, *ROOT.glob("*.md")}
    for top in ("docs", "examples", "npm", "src", ".github"):
        for folder, subfolders, names in os.walk(ROOT / top):
            subfolders[:] = set(subfolders) - {"node_modules", "__pycache__"}
            paths.update(ROOT / folder / name for name in names)
    offenders = []
    for path in sorted(paths):
        # Lists of words count too, as in a Compose file or a Dockerfile.
        text = re.sub(r"""["'],\s*["']|\n\s*- |\s+""", " ", path.read_text(errors="replace"))
        offenders += [f"{path}: {match[0]}" for match in DOWNLOADING.finditer(text)]
    assert offenders == []


@pytest.mark.slow
@pytest.mark.tier("node")
def test_documented_commands_ask_no_registry_where_sturdis_is_missing(project):
    for page in ("README.md", "npm/README.md", "docs/install.md", "docs/platforms.md"):
        commands = set(re.findall(r"[./\w]*/\.bin/sturdis", (ROOT / page).read_text()))
        assert [project.run(f"{command} --version").returncode for command in commands] == [127]
    assert project.registry.requests == []
    project.run("npx --no-install sturdis")
    assert "/sturdis" in project.registry.requests  # so the stand-in would have noticed


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize(
    ("folder", "line", "command"),
    [
        (".", "npx sturdis", "./node_modules/.bin/sturdis"),
        ("app", "../node_modules/.bin/sturdis", "../node_modules/.bin/sturdis"),
        ("app", "npm run --silent redis", "../node_modules/.bin/sturdis"),
    ],
)
def test_advice_runs_as_printed_and_never_asks_a_registry(project, folder, line, command):
    project.install(REAL)
    options = "-- --wings" if "npm run" in line else "up --wings"
    printed = extract_advice(project.run(f"cd {folder}; {line} {options}"))
    assert printed == f"{command} up --help"
    assert "--ephemeral" in project.run(f"cd {folder}; {printed}").stdout
    shutil.rmtree(project.folder / "node_modules")
    assert project.run(f"cd {folder}; {printed}").returncode == 127
    assert project.registry.requests == []


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("agent", ["npm/10.9.0", "pnpm/10.0.0", "yarn/4.5.0", "bun/1.2.0"])
def test_no_package_manager_gets_advice_that_downloads(project, agent):
    project.install()
    printed = project.run(f"npm_config_user_agent={agent} node_modules/.bin/sturdis").stdout
    assert "sturdis with" in printed
    assert not DOWNLOADING.search(printed)


@pytest.mark.slow
@pytest.mark.tier("yarn")
@pytest.mark.parametrize(
    ("start", "words", "dropped"),
    [
        ("yarn sturdis", "up --ephemeral -- jest", "--ephemeral"),
        ("yarn -s run sturdis", "up --data=test --port 0 -- jest -t 'a b'", "--data, --port"),
        ("yarn exec sturdis", "restore store --dry-run -y", "--dry-run, -y"),
        ("yarn workspace app sturdis", "up --ephemeral -- jest", "--ephemeral"),
        ("yarn redis", "--ephemeral -- jest", "--ephemeral"),
    ],
)
def test_refuses_when_yarn_drops_options_and_prints_a_command_that_keeps_them(
    project, start, words, dropped
):
    project.install()
    result = project.run(f"{start} {words}")
    assert result.returncode != 0
    assert f"error[usage]: Yarn 1 has dropped {dropped}\n" in result.stderr
    assert "started as" not in result.stdout
    retyped = project.run(extract_advice(result))
    assert re.search(rf"started as .* {re.escape(' '.join(shlex.split(words)))}\n", retyped.stdout)


@pytest.mark.slow
@pytest.mark.tier("yarn")
@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("yarn sturdis verify --json", "verify --json"),
        ("yarn --silent sturdis up -- jest --ci", "up jest --ci"),
        ("yarn test", "up --ephemeral -- jest"),
        ("yarn test --silent -- mails", "up --ephemeral -- jest mails"),
        ("yarn workspace app sturdis up --ephemeral", "up --ephemeral"),
    ],
)
def test_starts_when_yarn_drops_no_option_of_sturdis(project, line, words):
    project.install()
    assert f" with {words}\n" in project.run(line).stdout


@pytest.mark.slow
@pytest.mark.tier("yarn")
def test_refusal_repeats_no_password(project):
    project.install()
    result = project.run("yarn -s sturdis cli --target redis://:s3cret@host -- ping")
    assert extract_advice(result) == "yarn -s sturdis -- cli --target URL -- ping"


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("start", ["npm exec sturdis up", "npm run redis"])
def test_refuses_when_npm_drops_ephemeral(project, start):
    project.install()
    result = project.run(f"{start} --ephemeral -- jest")
    assert "started as" not in result.stdout
    assert " with up --ephemeral -- COMMAND\n" in project.run(extract_advice(result)).stdout


@pytest.mark.slow
@pytest.mark.tier("node")
def test_rejects_a_confirmed_change_when_npm_drops_dry_run(project):
    project.install()
    result = project.run("npm exec --dry-run -- sturdis restore --yes")
    assert "started as" not in result.stdout
    assert " with restore --yes --dry-run\n" in project.run(extract_advice(result)).stdout


@pytest.mark.slow
@pytest.mark.tier("node")
def test_rejects_apply_without_yes_when_npm_drops_dry_run(project):
    project.install()
    result = project.run("npm exec --dry-run -- sturdis apply")
    assert "started as" not in result.stdout
    assert " with apply --dry-run\n" in project.run(extract_advice(result)).stdout


@pytest.mark.slow
@pytest.mark.tier("node")
def test_yes_option_of_a_child_command_is_not_a_confirmation(project):
    project.install()
    # The scripts that `npm publish --dry-run` runs inherit this variable.
    result = project.run("npm_config_dry_run=true npm test -- -y")
    assert " with up --ephemeral -- jest -y\n" in result.stdout
