"""`archive`: continuous backup of a server to a folder or a bucket (the store).

There are two kinds, in `stream` and `exports`. `kinds.py` opens either as an `interface.Backup`.

For the stream, the archiver connects to the server as a replica; start at run.py. It stores the RDB
snapshot, and then the replication stream in pieces called segments. A chain is one full resync with
the unbroken stream after it, and a gap is the time between two chains. A proof is a test restore
into a temporary ("scratch") server. An accident is a bulk deletion of jobs, such as a flush.
"""
