"""BullMQ's Redis data model and connection settings."""
