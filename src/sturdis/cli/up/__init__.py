"""The `sturdis up` command, defined in `main.py`."""

from sturdis import former

former.forward(__name__)
