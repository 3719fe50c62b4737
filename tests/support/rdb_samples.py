"""Shared inputs and a reader for the tests of RDB files."""

from sturdis.model.rdb import databases, values
from sturdis.model.rdb.salvage import salvage
from tests.support.running import SERVERS

EMBEDDED_ONLY = SERVERS[3:]
"""The embedded server, which every machine has."""

COMMANDS = b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n*3\r\n$3\r\nSET\r\n$5\r\nafter\r\n$1\r\n1\r\n"


def read_elements(data: bytes):
    """Return the sorted elements of each key."""
    by_key = {}
    for run in salvage(data).runs:
        for record in databases.iter_key_records(data, run):
            by_key[run.database, record.key] = sorted(values.iter_elements(data, record))
    return by_key
