"""`verify`: check the running server against what BullMQ needs."""
