"""Continuous backup of a server to a folder or a bucket (the store); start at run.py.

The archiver connects to the server as a replica. It stores the RDB snapshot, and then the
replication stream in pieces called segments. A chain is one full resync with the unbroken stream
after it, and a gap is the time between two chains. A proof is a test restore into a temporary
("scratch") server. An accident is a bulk deletion of jobs, such as a flush or a drain.
"""
