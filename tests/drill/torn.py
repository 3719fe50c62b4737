"""Helpers for torn-write trials, including trials that use the pod's start script."""

import contextlib
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from sturdis.drill.faults import files, trials
from sturdis.drill.faults.trials import AofTrial, GeneratedAof
from sturdis.drill.journal import Journal
from sturdis.drill.local.rig import RigConfig, ServerRig
from sturdis.model.render import pod_scripts
from sturdis.model.render.pod_scripts import ScriptPaths
from sturdis.model.spec import Spec
from tests.support.shells import Shell


@contextlib.contextmanager
def written(server: str, folder: Path) -> Iterator[tuple[GeneratedAof, Path]]:
    """Let BullMQ work on a server of its own; give what that wrote, and a folder for copies."""
    plan = RigConfig(server=server)
    with Journal(folder) as journal, ServerRig(plan, folder, journal) as rig:
        rig.start()
        home = trials.make_socket_dir(journal)
        yield trials.generate_aof(rig, home / "load", files.LAST_WRITE_SCRIPT), home


class StartScriptTrial(AofTrial):
    """A trial whose guard is the start script of a pod, which becomes the server."""

    def __init__(self, written: GeneratedAof, increment: bytes, home: Path, shell: Shell) -> None:
        super().__init__(written, increment, home, guarded=False)
        self._shell = shell

    def run_script_alone(self) -> None:
        """Run the script where the server, let start, ends at once: its settings are missing."""
        command = self.command({})
        (self.home / "redis.conf").unlink()
        subprocess.run(command, capture_output=True, check=False)

    def command(self, settings: Mapping[str, str]) -> Sequence[str]:
        conf = self.home / "redis.conf"
        script = self.home / "start.sh"
        conf.write_text("".join(f'{name} "{value}"\n' for name, value in settings.items()))
        script.write_text(
            pod_scripts.render_start_script(Spec(), ScriptPaths(str(self.data), str(conf)))
        )
        return ["env", "-i", f"PATH={self._shell.path}", *self._shell.command, str(script)]
