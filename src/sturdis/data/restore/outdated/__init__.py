"""Finds and corrects what a restart from an older snapshot has undone.

The loss detectors find the jobs that the server lacks. This package covers what it still has, in an
older version. See docs/decisions/archive.md#outdated-jobs.

1. sources.py reads the queues as they were before the restart, in either backup mode.
2. comparing.py pairs them with the server's, and verdicts.py decides about each pair.
3. correcting.py saves the server's version, and then replaces it.
4. monitor.py runs the comparison in the backup process.
"""
