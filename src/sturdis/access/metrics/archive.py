"""Backup metrics exported by `sturdis up --archive`."""

from sturdis.access.metrics.samples import Metric

ARCHIVE_HEALTHY = Metric(
    "sturdis_archive_healthy",
    "gauge",
    "1 if the archiver follows the server, its chain is complete in the store, no lost jobs wait "
    "for a restore or for `archive accept`, the server did not come back with far fewer keys, and "
    "proofs run and pass",
)
LAST_RESTORE_POINT_TIME = Metric(
    "sturdis_archive_last_stored_timestamp_seconds",
    "gauge",
    "Time of the latest restore point; it does not advance while nothing is written",
)
LAST_RESTORE_TEST_TIME = Metric(
    "sturdis_archive_last_proof_timestamp_seconds",
    "gauge",
    "Time of the last test restore, if it passed",
)

METRICS = (ARCHIVE_HEALTHY, LAST_RESTORE_POINT_TIME, LAST_RESTORE_TEST_TIME)
