// BullMQ's side of bench/auto_restore.py. Arguments: the port, a task, and a number of jobs.
// `add` adds waiting jobs, and prints the seconds that took. `process` adds, runs and removes jobs.
// `produce` adds that many jobs a second, until it is stopped.
import { createRequire } from 'node:module';

const { Queue, Worker } = createRequire(new URL('../tests/bullmq/', import.meta.url))('bullmq');
const BATCH = 1000;
const [port, task, jobs] = process.argv.slice(2);
const total = Number(jobs);
const connection = { host: '127.0.0.1', port: Number(port) };
// The benchmark counts the producer's jobs by their events.
const streams = task === 'produce' ? { events: { maxLen: 1e6 } } : undefined;
const queue = new Queue('emails', { connection, streams });

async function addJobs(opts) {
  for (let start = 0; start < total; start += BATCH) {
    const job = (_, index) => ({ name: 'welcome', data: { to: `user${start + index}@example.com` }, opts });
    await queue.addBulk(Array.from({ length: Math.min(BATCH, total - start) }, job));
  }
}

await queue.waitUntilReady();
if (task === 'add') {
  const began = performance.now();
  await addJobs({});
  console.log((performance.now() - began) / 1000);
} else if (task === 'produce') {
  for (;;) {
    await queue.add('live', {});
    await new Promise((resolve) => setTimeout(resolve, 1000 / total));
  }
} else {
  const worker = new Worker('emails', async () => 'sent', { connection, concurrency: 50 });
  let completed = 0;
  const done = new Promise((resolve) => worker.on('completed', () => ++completed === total && resolve()));
  await addJobs({ removeOnComplete: true });
  await done;
  await worker.close();
}
await queue.close();
