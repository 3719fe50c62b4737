"""`queues repair`: fixes what the check finds; see run.py."""
