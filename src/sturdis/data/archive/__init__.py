"""`archive`: continuous backup of a server to a directory or a bucket (the store).

The two backup modes are implemented in `stream` and `exports`. `status/kinds.py` opens either as a
`Backup`. The layers are listed in pyproject.toml.

In replication mode, the archiver connects to the server as a replica (see stream/run.py). It stores
the RDB snapshot, and then the replication stream in pieces called segments. A chain is one full
resync with the unbroken stream after it, and a gap is the time between two chains. A restore test
loads the backup into a temporary server. A bulk deletion is an operation that removes many jobs,
such as a flush.
"""
