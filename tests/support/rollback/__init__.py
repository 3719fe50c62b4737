"""Runs generated programs across a restart from an outdated snapshot."""
