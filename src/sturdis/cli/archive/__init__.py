"""The `sturdis archive` command group, defined in `main.py`."""
