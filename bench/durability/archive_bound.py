"""`python -m bench.durability.archive_bound [--trials N]`: time write blocking in a storage outage.

Each trial makes the backup storage unavailable at a random time while a client writes continuously,
and then restores it. The limit is `archive.maxLoss: 5s`.
"""

import argparse
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.support.archives import BOUNDED, MAX_LOSS, archiving, wait_until_stored
from tests.support.servers import LOOPBACK, start_server

from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.writer.archiver_state import SEGMENT_INTERVAL_SECONDS
from sturdis.model.address import Address

MAX_DELAY_SECONDS = 2.0
"""The maximum delay before the storage outage starts."""


def main(words: list[str]) -> int:
    """Run the trials, and print how long it took to block and unblock writes."""
    parser = argparse.ArgumentParser(prog="python -m bench.durability.archive_bound")
    parser.add_argument("--trials", type=int, default=10)
    trials = parser.parse_args(words).trials
    accepted = []
    refused = []
    with (
        tempfile.TemporaryDirectory() as folder,
        start_server(Path(folder, "live"), *BOUNDED) as server,
    ):
        store_path = Path(folder, "archive")
        away = Path(folder, "away")
        with (
            archiving(
                server,
                open_store(store_path.as_uri()),
                every=SEGMENT_INTERVAL_SECONDS,
                max_loss=MAX_LOSS,
            ) as archiver,
            RedisConnection(Address(LOOPBACK, server.port)) as conn,
        ):
            archiver.next(InSync)
            write(conn, while_accepted=False)
            for _trial in range(trials):
                time.sleep(random.uniform(0, MAX_DELAY_SECONDS))  # noqa: S311  any moment will do
                wait_until_stored(server)
                store_path.rename(away)
                store_path.touch()
                accepted.append(write(conn, while_accepted=True))
                store_path.unlink()
                away.rename(store_path)
                refused.append(write(conn, while_accepted=False))
    late, back = (
        f"{min(durations):.1f} to {max(durations):.1f} s" for durations in (accepted, refused)
    )
    sys.stdout.write(
        f"{trials} trials: writes were refused {late} after the store had failed, and accepted "
        f"{back} after it was back\n"
    )
    return 0


def write(conn: RedisConnection, *, while_accepted: bool) -> float:
    """Write until the server starts or stops rejecting writes. Return the elapsed seconds."""
    begin = time.monotonic()
    while (conn.call("SET", "key", "value") == b"OK") == while_accepted:
        time.sleep(0.005)  # poll, because the server sends no notification
    return time.monotonic() - begin


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
