"""Run the current build without starting a new interpreter for each command."""

from tests.promises.build import Build
from tests.support import preloaded
from tests.support.servers import WAIT_TIMEOUT_SECONDS


class CurrentBuild(Build):
    def _start(self, words, **streams):
        return preloaded.Process(words, **streams, env=self.environ, cwd=self.folder)

    def attempt(self, *args):
        return preloaded.run(args, seconds=WAIT_TIMEOUT_SECONDS, env=self.environ, cwd=self.folder)
