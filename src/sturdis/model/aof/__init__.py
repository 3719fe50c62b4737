"""The append-only file (AOF) format: its manifest, its commands, and safe truncation points."""
