// Fills a server for the snapshots of the screens: `node screens.mjs PORT`. No worker is left.
import { createRequire } from 'node:module';

const { Queue, Worker } = createRequire(new URL('../bullmq/package.json', import.meta.url))('bullmq');
const connection = { host: '127.0.0.1', port: Number(process.argv[2]) };
const queues = Object.fromEntries(['mails', 'payments', 'reports'].map((name) => [name, new Queue(name, { connection })]));

async function run(name, count, finish) {
  const worker = new Worker(name, null, { connection });
  for (let number = 1; number <= count; number += 1) {
    await queues[name].add('charge', { customer: { id: 40 + number } });
    await finish(await worker.getNextJob('token'), number);
  }
  await worker.close();
}

await run('mails', 1, (job) => job.moveToCompleted('sent', 'token', false));
await run('payments', 3, (job, number) => {
  const error = new Error(`Stripe: card_declined for cus_${40 + number}`);
  error.stack = `Error: ${error.message}\n    at charge (worker.js:12:9)`;
  return job.moveToFailed(error, 'token', false);
});
await queues.mails.add('reminder', { to: 'a@example.com' }, { delay: 3 * 86_400_000 });
for (const month of ['2026-10', '2026-11']) {
  await queues.reports.add('monthly', { month }, { timestamp: Date.now() - 3 * 86_400_000 });
}
await Promise.all(Object.values(queues).map((queue) => queue.close()));
