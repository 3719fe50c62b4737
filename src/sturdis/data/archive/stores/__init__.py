"""Backup storage backends (directories and buckets) and encryption. Start at store.py."""
