"""Point-in-time restore from an archive. Start reading in run.py.

A scratch server is a temporary server that loads the archived data. Chains, segments and gaps are
explained in archive/__init__.py.
"""
