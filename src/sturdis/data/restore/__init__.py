"""Restores a whole server to a point in time (run.py), or only lost jobs (`queues`).

A scratch server is a temporary server that loads the archived data. Chains, segments and gaps are
explained in data/archive/__init__.py.
"""
