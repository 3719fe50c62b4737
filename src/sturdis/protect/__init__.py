"""`protect`: the service that runs the backup, the alerts and the dashboard together.

Code belongs here if it starts, supervises or tests those parts. Start at run.py.
"""
