"""Reads job events and the backup, and collects the values for metrics."""
