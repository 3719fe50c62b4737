"""`doctor` options that modify a server or its files."""
