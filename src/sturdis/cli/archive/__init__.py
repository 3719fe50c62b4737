"""The `sturdis archive` command group, defined in `main.py`."""

from sturdis import former

former.forward(__name__)
