"""Backup by periodic exports, for servers that allow no replica and for a Redis Cluster."""
