"""Where an archive is kept: folders, buckets and their encryption; start at store.py."""
