"""Plans and restores jobs from an export file, whichever command or backup wrote it."""
