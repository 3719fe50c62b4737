"""The sources of lost jobs. Each only yields what was lost; `jobs` decides, and restores it."""
