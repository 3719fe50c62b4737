"""`queues check`: finds stuck jobs and leaked keys; see run.py."""
