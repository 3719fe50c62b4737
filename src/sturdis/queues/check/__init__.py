"""Find stuck jobs and leaked keys for `queues check`. The entry point is in run.py."""
