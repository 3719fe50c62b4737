"""The `sturdis cli` command, defined in `main.py`."""
