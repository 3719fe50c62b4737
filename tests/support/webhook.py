"""`python -m tests.support.webhook FILE`: a stand-in for Slack, which writes its URL to FILE."""

import contextlib
import signal
import sys
from pathlib import Path

from tests.support.watching import hook

if __name__ == "__main__":
    with hook() as receiver, contextlib.suppress(KeyboardInterrupt):
        Path(sys.argv[1]).write_text(receiver.url)
        print("listening", flush=True)  # noqa: T201  the example waits for this line
        signal.pause()
