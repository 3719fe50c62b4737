"""Shared I/O for Redis, BullMQ keys, Kubernetes and the local machine.

Code belongs here if it reads or writes something outside the process. What the result means belongs
in `model`, and what to do about it belongs in the command.
"""
