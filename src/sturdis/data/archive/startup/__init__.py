"""Checks whether a backup process may start, and keeps its claim to the backup current."""
