"""BullMQ's data in Redis, and the connection that it needs."""
