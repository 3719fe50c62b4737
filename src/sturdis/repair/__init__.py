"""`repair`: recover the data of a damaged append-only file."""
