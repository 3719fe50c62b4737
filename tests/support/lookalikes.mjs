// Leaves jobs in which every text is the same: `node lookalikes.mjs PORT TEXT`.
// Those that ran have failed; one waits since an hour ago, and no worker is left.
import { createRequire } from 'node:module';

const { Queue, Worker } = createRequire(new URL('../bullmq/package.json', import.meta.url))('bullmq');
const [port, text] = process.argv.slice(2);
const connection = { host: '127.0.0.1', port: Number(port) };
const queue = new Queue(text, { connection });
const worker = new Worker(text, null, { connection });

for (const jobId of [text, ...Array.from({ length: 30 }, (_, number) => `${text} ${number}`)]) {
  await queue.add(text, { do: text }, { jobId });
  const job = await worker.getNextJob('token');
  await job.log(text);
  await job.moveToFailed(new Error(text), 'token', false);
}
await worker.close();
await queue.add(text, { do: text }, { timestamp: Date.now() - 3_600_000 });
await queue.close();
