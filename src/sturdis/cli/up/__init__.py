"""The `sturdis up` command, defined in `main.py`."""
