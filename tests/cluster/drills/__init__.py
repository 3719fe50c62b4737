"""Fault injection tests that track every job of a BullMQ workload in a cluster."""
