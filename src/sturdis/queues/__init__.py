"""The `queues` command, which inspects, modifies, checks and repairs jobs.

Code belongs here if it implements a `queues` subcommand. The key layout is defined in
`model/bullmq`, and I/O shared with other commands is in `access/bullmq`.
"""
