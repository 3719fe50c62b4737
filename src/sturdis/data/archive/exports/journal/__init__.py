"""The journal: a log of job changes between two exports, built from BullMQ's events."""
