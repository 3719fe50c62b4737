"""Finds past jobs in a backup, and adds them again. See docs/history.md."""
