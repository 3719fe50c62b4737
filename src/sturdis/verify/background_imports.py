"""Imports modules in a thread while the caller waits for a server.

Importing BullMQ takes about as long as a server needs to scan 300,000 keys.
"""

import importlib
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

SWITCH_SECONDS = 0.0002
"""How long a reply waits for the interpreter lock. Python's default, 5 ms, exceeds a SCAN call."""


@contextmanager
def importing(modules: Sequence[str]) -> Iterator[None]:
    """Import `modules` while the block runs, and wait for them at its end."""
    missing = [name for name in modules if name not in sys.modules]
    if not missing:
        yield
        return
    thread = threading.Thread(target=_import_all, args=(missing,), name="imports", daemon=True)
    usual_seconds = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_SECONDS)
    try:
        thread.start()
        yield
    finally:
        # Another caller may have set it first. Restoring its value would make that permanent.
        if usual_seconds > 2 * SWITCH_SECONDS:
            sys.setswitchinterval(usual_seconds)
        if thread.is_alive():
            thread.join()


def _import_all(modules: Sequence[str]) -> None:
    for name in modules:
        with suppress(ImportError):  # It is raised again where the module is used.
            importlib.import_module(name)
