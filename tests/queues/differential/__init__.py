"""Compares our changes to jobs with the calls of Bull and BullMQ, on generated queues."""
