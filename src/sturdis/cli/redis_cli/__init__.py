"""The `sturdis cli` command, defined in `main.py`."""

from sturdis import former

former.forward(__name__)
