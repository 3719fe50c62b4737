"""Job operations shared by all commands: finding, reading, saving, pausing and restoring."""
