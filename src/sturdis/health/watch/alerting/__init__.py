"""Decides when an alert starts, is repeated and is resolved. No I/O. Start at rules.py."""
