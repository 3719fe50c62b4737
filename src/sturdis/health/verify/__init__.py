"""`verify`: check a running server against BullMQ's requirements."""
