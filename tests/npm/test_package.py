"""The npm package, as a Node team uses it. `make test-npm` builds it first."""

import json
import re
import shutil
import subprocess

import pytest

from sturdis import __version__
from tests import documents
from tests.support.npm_project import FILES, NONE_LEFT, STURDIS, Project, registry
from tests.support.running import extract_commands
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = [pytest.mark.tier("node"), pytest.mark.tier("sandbox")]


def test_npm_downloads_only_the_package_of_this_platform(project):
    expected = [f"sturdis-{__version__}.tgz", f"sturdis-linux-x64-{__version__}.tgz"]
    assert sorted(path.split("/")[-1] for path in project.asked if ".tgz" in path) == expected
    result = project.run(f"type -p python3 python redis-server; {STURDIS} --version")
    assert result.stdout == f"sturdis {__version__}\n"


def test_files_install_as_the_manual_says_and_need_no_registry(tmp_path):
    ours = tmp_path / "ours"
    colleagues = tmp_path / "colleagues"
    shutil.copytree(FILES, ours / "vendor")
    (ours / "package.json").write_text("{}")
    manual = (documents.ROOT / "docs/install.md").read_text()
    install = re.search(r"(?m)^npm install .*", manual)[0]
    with registry(tmp_path / "cache") as (environ, requests):
        subprocess.run(
            ["sh", "-c", f"{install} --package-lock-only"], cwd=ours, env=environ, check=True
        )
        ours.rename(colleagues)
        shutil.rmtree(tmp_path / "cache")
        subprocess.run(["npm", "ci"], cwd=colleagues, env=environ, check=True)
    assert requests == []
    # On any other platform, npm would refuse a package with these fields.
    locked = json.loads((colleagues / "package-lock.json").read_text())["packages"]
    assert not any({"os", "cpu", "libc"} & set(package) for package in locked.values())

    project = Project(colleagues, requests)
    result = project.run(f"{STURDIS} up --ephemeral -- {STURDIS} verify")
    assert result.returncode == 0, result.stdout
    arm = "Object.defineProperty(process, 'arch', {value: 'arm64'})"
    assert f"./vendor/sturdis-linux-arm64-{__version__}.tgz" in run_launcher(project, arm).stdout
    manifest = "node_modules/sturdis-linux-x64/package.json"
    result = project.run(f"sed -i 's/{__version__}/0.0.1/' {manifest}; {STURDIS} --version")
    assert "sturdis-linux-x64 has version 0.0.1" in result.stdout


def run_launcher(project, before):
    """Run the launcher in a Node that a line of JavaScript has changed."""
    return project.run(f"node -e \"{before}; require('sturdis/sturdis.js')\"")


def test_package_has_the_skill(project):
    skill = (documents.ROOT / "src/sturdis/SKILL.md").read_text()
    assert project.run(f"{STURDIS} help skill").stdout == skill
    assert project.run('echo "$(< node_modules/sturdis/SKILL.md)"').stdout == skill


def test_each_bundled_component_includes_its_license(project):
    package = project.folder / "node_modules/sturdis-linux-x64"
    parts = {folder.name.rsplit("-", 2)[0] for folder in (package / "licenses").iterdir()}
    assert {"python", "openssl", "libffi"} <= parts
    for wheel in package.glob("python/lib/*/site-packages/*.dist-info"):
        named = re.search(r"(?m)^(Classifier: )?License", (wheel / "METADATA").read_text())
        assert named or list(wheel.rglob("LICEN*")), wheel.name


def to_script_line(example):
    """Return an example's command; one that runs on does so until the script ends it."""
    if "background" not in example.words:
        return example.command
    last = example.printed.splitlines()[-1].rstrip("…")
    wait = f"until grep -qsF '{last}' ~/log; do sleep 0.1; done"
    return f"{example.command} > ~/log 2>&1 &\n{wait}; sed '/{last}/q' ~/log"


def test_tutorial_runs(project):
    examples = documents.examples(documents.TUTORIAL)
    script = "".join(f"{to_script_line(example)}\necho ===\n" for example in examples)
    path = "PATH=$PATH:/project/node_modules/.bin"
    result = project.run(f"{path}\n{script}kill $(jobs -p)\n{NONE_LEFT}")
    *outputs, last = result.stdout.replace("./node_modules/.bin/sturdis", "sturdis").split("===\n")
    for example, output in zip(examples, outputs, strict=True):
        assert documents.matches(output, example.printed), f"{example.command}\n{output}"
    assert last == "none left\n"


def test_npm_test_runs_vitest_on_a_server_of_its_own(project):
    copied = "~/testing"
    script = (
        f"PATH=$PATH:/project/node_modules/.bin; busybox cp -r examples/testing {copied}; "
        f"cd {copied} && NO_COLOR=1 npm test && {NONE_LEFT}"
    )
    result = project.run(script)
    assert "Tests  1 passed (1)" in result.stdout, result.stdout
    assert result.stdout.endswith("none left\n")


def test_advice_runs_as_printed_and_user_text_is_unchanged(project):
    inside = (
        f"{STURDIS} cli config set maxmemory-policy allkeys-lru; {STURDIS} verify --json; "
        f"{STURDIS} cli echo 'run sturdis doctor'; "
        f"$({STURDIS} verify | sed -n 's/^    \\(.*noeviction\\)$/\\1/p'); "
        f"{STURDIS} cli config get maxmemory-policy"
    )
    result = project.run(
        f'{STURDIS} up --ephemeral -- bash -c "$INSIDE" 2>/dev/null', "--setenv", "INSIDE", inside
    )
    _ok, report, *rest = result.stdout.splitlines()
    advice = "./node_modules/.bin/sturdis cli config set maxmemory-policy noeviction"
    assert [advice] in [extract_commands(finding["do"]) for finding in json.loads(report)["checks"]]
    assert rest == ["run sturdis doctor", "OK", "maxmemory-policy", "noeviction"]


def test_launcher_passes_through_exit_codes_and_pipes(project):
    script = (
        f"{STURDIS} up --ephemeral -- sh -c 'read word; echo $word; exit 42' <<< in 2>/dev/null; "
        f"echo $?; {STURDIS} nonsense 2>/dev/null; echo $?; "
        f"{STURDIS} spec show | head -n 0; echo ${{PIPESTATUS[0]}}"
    )
    assert project.run(script).stdout.split() == ["in", "42", "2", "0"]


def test_where_filter_needs_no_extra_install(project):
    where = 'data.to.startsWith("b")'
    inside = f"node examples/bullmq/mails.mjs add && {STURDIS} queues find --where '{where}'"
    result = project.run(
        f'{STURDIS} up --ephemeral -- sh -c "$INSIDE"', "--setenv", "INSIDE", inside
    )
    assert "1 match in mails (3 jobs searched)" in result.stdout, result.stdout


@pytest.mark.tier("redis-server")
def test_tls_trusts_only_system_cas(project, tmp_path):
    authority = Authority(tmp_path / "authority")
    files = authority.certificate("server", "127.0.0.1")
    with start_tls_server(tmp_path, authority, files) as server:
        ping = f"{STURDIS} cli {server.url} ping"
        assert "certificate" in project.run(ping, "--share-net").stdout
        trusted = ("--ro-bind", authority.ca, "/etc/ssl/certs/ca-certificates.crt")
        assert project.run(ping, "--share-net", *trusted).stdout == "PONG\n"


@pytest.mark.parametrize(
    ("processor", "expected"), [("s390x", "no build for linux s390x"), ("arm64", "is missing")]
)
def test_unsupported_platform_gets_alternatives(project, processor, expected):
    other = f"Object.defineProperty(process, 'arch', {{value: '{processor}'}})"
    result = run_launcher(project, other)
    assert result.returncode == 2
    assert expected in result.stdout


def test_alpine_gets_alternatives(project):
    """A stand-in for musl: Node reports no glibc, and the kernel finds no loader for Python."""
    python = "/project/node_modules/sturdis-linux-x64/python/bin"
    script = "process.report.getReport = () => ({header: {}}); require('sturdis/sturdis.js')"
    result = project.run(f'node -e "{script}"', "--tmpfs", python)
    assert result.returncode == 2
    assert "with musl, as on Alpine" in result.stdout
    assert "node:22-slim" in result.stdout
