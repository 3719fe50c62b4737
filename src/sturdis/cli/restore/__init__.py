"""The `sturdis restore` command, defined in `main.py`."""
