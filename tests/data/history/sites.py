"""An application whose jobs say how they run, and that records what happened to each."""

import json
from contextlib import contextmanager

import pytest

from tests.support import export_sites
from tests.support.backup_sites import JournalEnv, StreamEnv
from tests.support.running import sturdis

ENVS = {"stream": StreamEnv, "exports": JournalEnv}
MARKS = [pytest.mark.slow, *(pytest.mark.tier(p) for p in ("embedded", "node", "older-bullmq"))]

SETUP = """
globalThis.record = {};
globalThis.put = async (data, opts = {}, name = 'job') => {
  const job = await queue('mails').add(name, data, opts);
  const { timestamp } = job;
  record[data.order] = { id: `${job.id}`, timestamp, errors: [], state: 'unfinished' };
};
globalThis.runAll = async () => {
  const q = queue('mails');
  const processor = async (job) => {
    const { order, fails = 0, result = null, tag, error = 'no route' } = job.data;
    const entry = (record[order] ??= { errors: [] });
    entry.runs = (entry.runs ?? 0) + 1;
    if (tag) await (job.updateData ?? job.update).call(job, { ...job.data, tagged: tag + '-set' });
    if (entry.errors.length < fails) {
      entry.errors.push(`${error} ${entry.errors.length + 1}`);
      entry.state = 'failed';
      throw new Error(entry.errors.at(-1));
    }
    entry.state = 'completed';
    return result;
  };
  const worker = isBull
    ? new library('mails', { redis: connection })
    : new library.Worker('mails', processor, { connection });
  if (isBull) worker.process('*', processor);
  const isBusy = async () => {
    const counts = await q.getJobCounts();
    return counts.waiting + counts.active + counts.delayed + (counts.prioritized ?? 0) > 0;
  };
  while (await isBusy()) await new Promise((resolve) => setTimeout(resolve, 20));
  await worker.close();
};
"""


class Application:
    def __init__(self, run):
        self.run = run
        run(" ".join(SETUP.split()))

    def add(self, order, options=None, name="job", **data):
        arguments = json.dumps([{"order": order, **data}, options or {}, name])
        self.run(f"await put(...{arguments})")

    def work(self):
        self.run("await runAll()")

    @property
    def record(self):
        return self.run("return record")


@contextmanager
def application(env, package="bullmq"):
    with export_sites.application(env, package) as run:
        yield Application(run)


def run_history(env, verb, *words, code=0):
    target = [env.url] * (verb == "retry")
    result = sturdis("queues", verb, *target, "--history", "--archive", env.address, *words)
    assert result.returncode == code, result.stdout + result.stderr
    return result


def query(env, verb, *words, code=0):
    return json.loads(run_history(env, verb, "--json", *words, code=code).stdout)


def replay(env, *words, code=0):
    return query(env, "retry", "mails", "--yes", *words, code=code)


def list_events(job):
    return [step["event"] for step in job["steps"]]
