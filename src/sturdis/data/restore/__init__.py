"""`restore`: run.py restores a whole server to a point in time, and `queues` only lost jobs.

A scratch server is a temporary server that loads the archived data. Chains, segments and gaps are
explained in data/archive/__init__.py.
"""
