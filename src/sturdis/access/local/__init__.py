"""Access to files, processes and ports on the local machine."""
