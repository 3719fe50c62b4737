"""Today's build, without the start of an interpreter for each command."""

from tests.integration import preloaded
from tests.integration.servers import PATIENCE
from tests.promises.build import Build


class Today(Build):
    def attempt(self, *words):
        return preloaded.run(words, seconds=PATIENCE, env=self.environ, cwd=self.folder)
