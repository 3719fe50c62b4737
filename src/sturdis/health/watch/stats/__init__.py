"""Counts job events, and learns what is normal for each queue. No I/O."""
