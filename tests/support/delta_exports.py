"""Generated export files, and a writer that stores them as the backup process does."""

from sturdis.access.bullmq.export_format import ExportHeader, ExportSource, JobLine, encode
from sturdis.data.archive.exports import records, storage
from sturdis.data.archive.exports.last_export import LastExport
from sturdis.data.archive.exports.records import ExportRecord
from tests.support.export_sites import seed_jobs

START_MS = 1_800_000_000_000


class GeneratedQueue:
    """A wait list whose jobs have incompressible data."""

    def __init__(self, rng, jobs=30, job_bytes=500):
        self._rng = rng
        self._job_bytes = job_bytes
        self.jobs = [self._make_job() for _ in range(jobs)]

    def _make_job(self):
        return self._rng.randbytes(3).hex(), self._rng.randbytes(self._job_bytes).hex()

    def advance(self, jobs=1):
        """Finish the next jobs, and add as many at random places."""
        for _ in range(jobs):
            del self.jobs[0]
            self.jobs.insert(self._rng.randint(0, len(self.jobs)), self._make_job())

    def export(self):
        file = self._rng.randbytes(6).hex()
        lines = [ExportHeader(file=file, source=ExportSource(), started="")]
        common = {"prefix": "bull", "queue": "mails", "state": "waiting", "file": file}
        ahead = ""
        for rank, (job, data) in enumerate(self.jobs, start=1):
            lines.append(JobLine(id=job, fields={"data": data}, place=ahead, rank=rank, **common))
            ahead = job
        return b"".join(map(encode, lines))


class ExportWriter(LastExport):
    """One backup process."""

    def __init__(self, store, path):
        super().__init__()
        self.store = store
        self.path = path

    def write(self, time_ms, content, every_ms=10_000, losses=()):
        self.path.unlink(missing_ok=True)
        self.path.write_bytes(content)
        uploaded = self.upload(self.store, time_ms, self.path)
        record = ExportRecord(
            format=records.DELTA_FORMAT if uploaded.ancestors else records.VERSION,
            time_ms=time_ms,
            took_ms=0,
            every_ms=every_ms,
            sources=(),
            masters=1,
            size=uploaded.size,
            sha256=uploaded.sha256,
            queues=(),
            losses=losses,
            ancestors=uploaded.ancestors,
        )
        self.commit(self.store, record, uploaded, self.path)
        return record


def read_export(store, time_ms):
    return b"".join(storage.read(store, storage.read_record(store, time_ms)))


class ReadLog:
    """A store wrapper that lists the objects that were read."""

    def __init__(self, store):
        self._store = store
        self.names = []

    def __getattr__(self, name):
        return getattr(self._store, name)

    def __str__(self):
        return str(self._store)

    def objects_after(self, after, below=""):
        return self._store.objects_after(after, below)

    def read(self, name):
        self.names.append(name)
        return self._store.read(name)

    def list_data_reads(self):
        return [name for name in self.names if name.startswith("exports/") and ".zst" in name]


def add_large_jobs(server, rng, jobs=40):
    """Add enough incompressible jobs for deltas, at an interval of ten seconds."""
    seed_jobs(server, "mails", jobs)
    last_id = int(server.call("GET", "bull:mails:id"))
    for job in range(last_id - jobs + 1, last_id + 1):
        server.call("HSET", f"bull:mails:{job}", "data", f'"{rng.randbytes(500).hex()}"')
