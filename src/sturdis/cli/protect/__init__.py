"""`sturdis protect`, a thin layer over `archive run` and `watch`."""
