"""Continuous backup of a server to a folder or a bucket; start at run.py."""
