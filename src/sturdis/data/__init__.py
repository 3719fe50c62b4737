"""Commands that protect data: `archive`, `restore`, `copy`, `repair` and `migrate`.

Code belongs here if it backs up, restores, repairs or moves the data of a server.
"""
