"""Option, help and output helpers shared between commands."""
