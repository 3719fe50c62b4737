"""The archiver, which follows a server and stores its writes; start at archiver.py."""
