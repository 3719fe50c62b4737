"""Opens a backup of either mode, and reports its status and its source."""
