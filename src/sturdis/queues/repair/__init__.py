"""`queues repair`: fixes what the check finds; see run.py."""

from sturdis import former

former.forward(__name__)
