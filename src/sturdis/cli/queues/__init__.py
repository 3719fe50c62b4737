"""The `sturdis queues` command group, defined in `main.py`."""
