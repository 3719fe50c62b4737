"""Resolves the user's target to an authenticated server, for use by all commands."""
