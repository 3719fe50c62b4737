"""The `sturdis doctor` command, defined in `main.py`."""
