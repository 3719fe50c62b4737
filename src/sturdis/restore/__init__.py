"""Point-in-time restore from an archive. Start reading in run.py."""
