"""`archive run --auto-restore`: restores the jobs that a restart or a failover has lost.

- decision.py decides whether that is safe.
- server.py reads what the decision needs from the server.
- run.py follows the server and the backup, and restores.

The design is in docs/decisions/archive.md#automatic-restores.
"""
