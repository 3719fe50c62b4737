// Fills queues with BullMQ, and keeps their workers connected: `node distance.mjs PORT QUEUES JOBS`.
import { createRequire } from 'node:module';

const { Queue, Worker } = createRequire(new URL('../examples/bullmq/package.json', import.meta.url))('bullmq');
const [port, queueCount, jobCount] = process.argv.slice(2).map(Number);
const connection = { host: '127.0.0.1', port };
const DAY = 86_400_000;

for (let number = 0; number < queueCount; number++) {
  const queue = new Queue(`queue-${number}`, { connection });
  const jobs = Array.from({ length: jobCount / queueCount }, (_, index) => ({ name: 'mail', data: { index }, opts: index % 10 ? {} : { delay: DAY } }));
  await queue.addBulk(jobs);
  let remaining = await queue.getWaitingCount();
  const worker = new Worker(queue.name, async () => {}, { connection, concurrency: 20 });
  await new Promise((resolve) => worker.on('completed', () => --remaining || resolve()));
}
console.log('ready');
