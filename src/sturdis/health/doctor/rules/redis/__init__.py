"""Rules about the server: its memory, load, restarts and files."""
