"""Finds lost jobs in a backup, and writes them to an export file that `jobs` restores."""
