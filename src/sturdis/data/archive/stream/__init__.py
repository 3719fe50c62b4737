"""Replication-mode backup: `writer` stores the stream, and `loss` detects lost jobs."""
