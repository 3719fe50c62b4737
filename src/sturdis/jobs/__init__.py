"""What every verb does with jobs: finding, reading, saving, pausing and restoring them."""
