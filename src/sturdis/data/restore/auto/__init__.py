"""`archive run --auto-restore`: restores the jobs that a restart or a failover has lost.

- observer.py polls the server, and timeline.py turns the polls into outages.
- decision.py decides whether the server may be restored into, and jobs.py which jobs may be.
- server.py reads what those decisions need from the server.
- run.py waits for the backup to record a loss, and restoring.py restores it.

The design is in docs/decisions/archive.md#automatic-restores.
"""
