"""BullMQ producers and workers that generate load, and the log of their events."""
