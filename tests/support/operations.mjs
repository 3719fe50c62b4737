// Calls BullMQ for test_sources.py: `node operations.mjs PORT PACKAGE STEP`.
import { createRequire } from 'node:module';

const [port, library, step] = process.argv.slice(2);
const { Queue, Worker } = createRequire(new URL('../bullmq/package.json', import.meta.url))(library);
const options = { connection: { host: '127.0.0.1', port: Number(port) } };
const queue = new Queue('mails', options);

if (step === 'methods') {
  const job = await queue.add('send', { token: 'SECRET' });
  await job.getState();
  await queue.getJobs(['waiting'], 0, -1);
  await job.changePriority({ priority: 1 });
  await job.remove();
  await queue.retryJobs();
  await queue.promoteJobs();
  await queue.clean(0, 0);
  await queue.drain();
  await queue.obliterate();
} else {
  await queue.add('report', {}, { repeat: { every: 200 } });
}
if (step === 'repeat') {
  let runs = 0;
  await new Promise((resolve) => new Worker('mails', async () => ++runs === 3 && resolve(), options));
}
process.exit();
