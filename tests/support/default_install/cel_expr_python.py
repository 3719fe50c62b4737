"""A stand-in for an install without the `find` extra, in which all advice must work."""

raise ImportError("the find extra is not installed")
