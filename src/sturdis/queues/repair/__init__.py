"""Fix the problems found by `queues check`. The entry point is in run.py."""
