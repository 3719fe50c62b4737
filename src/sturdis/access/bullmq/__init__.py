"""Reads and writes BullMQ's keys: finds queues, and reads, saves, pauses and restores jobs."""
