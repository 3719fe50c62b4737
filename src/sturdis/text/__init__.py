"""Text utilities: sizes, durations, shell quoting, password redaction and HTML escaping.

Code belongs here if it parses or formats text, and needs no knowledge of servers or queues.
"""
