"""Prometheus metrics for a server, its queues and its backup."""
