"""Reads the examples in the documentation, and runs them.

Visible examples
    In a fenced `console` block, bash runs each `$ ` line in a temporary directory that links to the
    work tree. The lines below a command are its expected output, where `…` matches any text and a
    line with only `…` matches any lines. Other words after `console` are the tiers that the block
    needs, or `background`: the command prints its lines and then runs until the page ends.

Hidden examples
    Setup that a user would not type goes into an HTML comment, which takes the same words. A hidden
    command without expected output may print anything, but must exit with 0.

        <!-- test node
        $ node examples/bullmq/mails.mjs add
        -->

Shell state
    A command that starts with `export`, `unset`, `source` or `cd` sets the environment and the
    directory for the rest of the page, unless it is chained with `;` or `&&`.

A hidden server
    `<!-- test server -->` starts `sturdis up` for the rest of the page and exports REDIS_URL.
    Options are passed on, as in `<!-- test server --archive backup -->`. Examples reach the server
    without an address, or at port 6379 (metrics: 9121).

Ports
    On a page with a hidden server or with `<!-- test free-ports -->`, each of `SHOWN_PORTS` is
    replaced with a free port in commands, and changed back in their output. Such pages run in
    parallel. Use `free-ports` to start other servers, such as `redis-server --port 6379`.
"""

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from sturdis.access.local.ports import free_port
from tests import tiers
from tests.support import preloaded

ROOT = Path(__file__).parent.parent
DOCUMENTS = [
    ROOT / "README.md",
    *sorted((ROOT / "docs").glob("*.md")),
    ROOT / "examples/bullmq/README.md",
]

TUTORIAL = ROOT / "docs/tutorial.md"

STARTUP_PAGES = (ROOT / "README.md", ROOT / "docs/install.md", TUTORIAL)
"""Pages whose examples always run the installed `sturdis` script."""

DEPLOYMENT_README = ROOT / "apps/infrastructure/redis/README.md"
"""Its examples need a cluster, so tests/cluster/test_seed_as_typed.py runs them."""

SHOWN_PORTS = ("6379", "6380", "9121", "16390")

_BLOCK = re.compile(
    r"^<!-- test server(?P<options>[^\n]*) -->$"
    r"|^<!-- test free-ports -->$"
    r"|^(?P<opening>```\w+|<!-- test\b)(?P<words>[^\n]*)\n(?P<body>.*?)^(?:```|-->)$",
    re.MULTILINE | re.DOTALL,
)
_CHANGES_SHELL = re.compile(r"(export|unset|source|cd) (?!.*(;|&&))")
_NEEDS_REAL_PROCESS = re.compile(r"\b(up|drill|protect|make|timeout)\b|[<>]\(|(?<!&)&(?![&\d])")
_PRINT_SHELL = "import json, os; print(json.dumps([os.getcwd(), dict(os.environ)]))"
TIMEOUT_SECONDS = 300


@dataclass(frozen=True)
class Example:
    """One command with what it must print."""

    command: str
    printed: str
    words: frozenset[str]
    hidden: bool = False

    @property
    def tiers(self) -> frozenset[str]:
        return self.words - {"background"}


def examples(path: Path) -> list[Example]:
    """Read the examples of a document, in order."""
    results = []
    for block in _BLOCK.finditer(path.read_text()):
        if block["options"] is not None:
            results += _hidden_server(block["options"])
        elif block["opening"] in {"```console", "<!-- test"}:
            tags = frozenset(block["words"].split())
            hidden = block["opening"] != "```console"
            for part in re.split(r"(?m)^\$ ", block["body"])[1:]:
                command, _, printed = part.partition("\n")
                results.append(Example(command, printed.rstrip("\n"), tags, hidden))
    return results


def _hidden_server(options: str) -> list[Example]:
    ready = "…every write is now backed up" if "--archive" in options else "…(redis_up 1)"
    start = f"sturdis up --port 6379 --metrics-port 9121{options}"
    return [
        Example(start, f"…\n{ready}", frozenset({"background"}), hidden=True),
        Example("export REDIS_URL=redis://127.0.0.1:6379", "", frozenset(), hidden=True),
    ]


def uses_free_ports(path: Path) -> bool:
    """Return whether the ports that a page shows are replaced with free ports."""
    return bool(re.search(r"(?m)^<!-- test (server|free-ports) ", path.read_text()))


def needs_usual_ports(path: Path) -> bool:
    """Return whether an example listens on a port that others use, too."""
    default_port = r"sturdis up\b(?!.*--(port|ephemeral))"
    ports = () if uses_free_ports(path) else tiers.USUAL_PORTS
    usual = re.compile("|".join(["make up", default_port, *map(str, ports)]))
    return any(usual.search(example.command) for example in examples(path))


def matches(printed: str, expected: str) -> bool:
    """Return whether the output matches the documented output."""
    lines = [
        r"(?:.*\n)*?" if line.strip() == "…" else re.escape(line).replace("…", ".*") + r"\n"
        for line in expected.splitlines()
    ]
    return bool(re.fullmatch("".join(lines), printed.rstrip("\n") + "\n" if printed else ""))


@contextlib.contextmanager
def work_folder(folder: Path) -> Iterator[dict[str, str]]:
    """Fill `folder` with links to the work tree; give the environment to run examples in."""
    for entry in ROOT.iterdir():
        # Examples write such files, and a user may own one.
        if entry.suffix not in {".yaml", ".yml"} and entry.name != "apps":
            (folder / entry.name).symlink_to(entry)
    scripts = str(Path(sys.executable).parent)
    tools = (tiers.kubectl(), tiers.helm(), tiers.compose())
    others = ":".join(str(Path(tool).parent) for tool in tools if tool) or "/missing"
    yield {**os.environ, "PATH": f"{scripts}:{os.environ['PATH']}:{others}"}


def preload_if_possible(command: str, environ: dict[str, str]) -> dict[str, str]:
    """Return the environment for a foreground command, with the preloaded `sturdis` on PATH.

    Commands that supervise processes, or need signals or extra file descriptors, start normally.
    """
    if _NEEDS_REAL_PROCESS.search(command):
        return environ
    return environ | {"PATH": f"{preloaded.get_script_directory()}:{environ['PATH']}"}


def run(example: Example, folder: Path, environ: dict[str, str]) -> str:
    """Run one example to its end and give what it printed."""
    return _bash(example.command, folder, environ).stdout


def _bash(command: str, folder: Path, environ: dict[str, str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["bash", "-c", command],
        cwd=folder,
        env=environ,
        text=True,
        timeout=TIMEOUT_SECONDS,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )


@contextlib.contextmanager
def run_in_background(example: Example, folder: Path, environ: dict[str, str]) -> Iterator[str]:
    """Run one example until the block ends; give what it printed up to its last expected line."""
    last = example.printed.splitlines()[-1]
    with subprocess.Popen(
        ["bash", "-c", f"exec {example.command}"],
        cwd=folder,
        env=environ,
        text=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    ) as process:
        watchdog = threading.Timer(TIMEOUT_SECONDS, process.kill)
        watchdog.start()
        assert process.stdout is not None
        printed = ""
        for line in process.stdout:
            printed += line
            if matches(line, last):
                break
        watchdog.cancel()
        try:
            yield printed
        finally:
            os.killpg(process.pid, signal.SIGINT)
            process.communicate(timeout=TIMEOUT_SECONDS)


@dataclass
class Shell:
    """The state that the examples of one page share."""

    folder: Path
    environ: dict[str, str]
    ports: dict[str, str]
    """Maps each port that the page shows to the port that is really used."""
    background: contextlib.ExitStack
    may_preload: bool

    def check(self, example: Example) -> None:
        """Run an example, and assert that it behaves as the page says."""
        command = _replace_ports(example.command, self.ports)
        if "background" in example.words:
            expected = _replace_ports(example.printed, self.ports)
            real = replace(example, command=command, printed=expected)
            printed = self.background.enter_context(
                run_in_background(real, self.folder, self.environ)
            )
        elif _CHANGES_SHELL.match(command):
            report = shlex.join([sys.executable, "-Ic", _PRINT_SHELL])
            printed, _, state = self._succeed(f"{command} && {report}").rstrip().rpartition("\n")
            folder, self.environ = json.loads(state)
            self.folder = Path(folder)
        elif example.hidden and not example.printed:
            self._succeed(command)
            return
        else:
            printed = self._run(command).stdout
        printed = _replace_ports(
            printed, {real: documented for documented, real in self.ports.items()}
        )
        assert matches(printed, example.printed), f"$ {example.command}\n{printed}"

    def _run(self, command: str) -> subprocess.CompletedProcess[str]:
        # A command that changes the shell would keep the modified PATH for the rest of the page.
        if self.may_preload and not _CHANGES_SHELL.match(command.partition(" && ")[0]):
            return _bash(command, self.folder, preload_if_possible(command, self.environ))
        return _bash(command, self.folder, self.environ)

    def _succeed(self, command: str) -> str:
        result = self._run(command)
        assert result.returncode == 0, f"$ {command}\n{result.stdout}exit code {result.returncode}"
        return result.stdout


def _replace_ports(text: str, ports: dict[str, str]) -> str:
    return re.sub(r"\b\d+\b", lambda number: ports.get(number[0], number[0]), text)


@contextlib.contextmanager
def shell_for(path: Path, folder: Path) -> Iterator[Shell]:
    """Yield a shell for a page's examples, and stop its background commands afterwards."""
    ports = {port: str(free_port()) for port in SHOWN_PORTS} if uses_free_ports(path) else {}
    with work_folder(folder) as environ, contextlib.ExitStack() as background:
        yield Shell(folder, environ, ports, background, may_preload=path not in STARTUP_PAGES)
