"""Keeps a copy of a deployment from taking its backup. See docs/decisions/archive.md#copies."""
