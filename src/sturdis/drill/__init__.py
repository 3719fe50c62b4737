"""`drill`: injects faults into a test server, and accounts for every job.

Code belongs here if it causes a fault, generates load, or reports on a drill.
"""
