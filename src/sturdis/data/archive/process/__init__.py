"""What the backup processes of both modes share: settings, the lease and the schedule."""
