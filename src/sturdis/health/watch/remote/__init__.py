"""Keeps the state of `watch` in a backup location, for platforms without a persistent disk."""
