"""`probe`: check whether workers are processing a queue's jobs."""
