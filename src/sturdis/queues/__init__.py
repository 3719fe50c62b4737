"""`queues`: inspects, changes, checks and repairs the jobs of a queue.

Code belongs here if it implements a subcommand of `queues`. What a key means is in `model/bullmq`,
and the reading and writing that other commands share is in `access/bullmq`.
"""
