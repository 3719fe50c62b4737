"""Rules about the jobs and keys of a queue."""
