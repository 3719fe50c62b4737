"""The options of `doctor` that change a server or its files."""
