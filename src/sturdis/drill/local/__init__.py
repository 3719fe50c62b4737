"""Drills that run against a local server."""
