"""`queues check`: finds stuck jobs and leaked keys; see run.py."""

from sturdis import former

former.forward(__name__)
