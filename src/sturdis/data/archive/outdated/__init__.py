"""Stores and reports how a server that restarted from a snapshot differs from its backup."""
