"""`copy`: a consistent copy of a live server's append-only file."""
