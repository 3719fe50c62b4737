"""Entry point for the `sturdis` command and `python -m sturdis`."""

import gc

from sturdis.access import system

GC_THRESHOLD = 50_000
"""Garbage collector threshold. Imports take 10% longer with Python's default of 700."""


def main() -> None:
    """Run the command line, and exit.

    SIGINT is blocked while modules load (about 70 ms). After that, `cli.main.run` handles it.
    """
    system.hold_interrupts(held=True)
    gc.set_threshold(GC_THRESHOLD)
    from sturdis.cli.main import main as command_line

    command_line()


if __name__ == "__main__":
    main()
