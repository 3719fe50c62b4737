"""Collects job events, backup status and metric values."""
