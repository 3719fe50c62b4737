"""The backup process, which replicates a server and stores its writes. See archiver.py."""
