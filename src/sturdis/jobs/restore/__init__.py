"""The one plan and restore of jobs. Its input is an export file, whatever the source."""
