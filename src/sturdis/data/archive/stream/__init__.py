"""Backup of the replication stream: `writer` stores it, and `loss` finds the jobs that it lost."""
