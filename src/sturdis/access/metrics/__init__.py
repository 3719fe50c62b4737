"""Prometheus metrics of a server, its queues and its archive."""
