"""Turns facts into diagnoses, without I/O."""
