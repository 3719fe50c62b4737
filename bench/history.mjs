// Runs jobs that are removed when they complete: `node history.mjs PORT JOBS`.
// Every 20th job fails once, and every 1,000th returns `[{}]`.
import { createRequire } from 'node:module';

const { Queue, Worker } = createRequire(new URL('../examples/bullmq/', import.meta.url))('bullmq');
const [port, total] = process.argv.slice(2).map(Number);
const connection = { host: '127.0.0.1', port, maxRetriesPerRequest: null };
const queue = new Queue('mails', { connection, defaultJobOptions: { attempts: 2, removeOnComplete: true } });
const BATCH = 500;

async function sendMail({ data, attemptsMade }) {
  if (data.number % 20 === 7 && attemptsMade === 0) throw new Error('SMTP server timed out');
  return data.number % 1000 === 500 ? [{}] : [{ id: `message-${data.number}` }];
}

const worker = new Worker('mails', sendMail, { connection, concurrency: 50 });
let completed = 0;
let onCompleted = () => {};
worker.on('completed', () => onCompleted(++completed));
const waitFor = (count) => completed >= count || new Promise((resolve) => (onCompleted = () => completed >= count && resolve()));

for (let added = 0; added < total; added += BATCH) {
  await waitFor(added - BATCH);
  const data = (number) => ({ number, order: `order-${number}-a`, to: `user${number}@example.com`, template: 'welcome' });
  await queue.addBulk(Array.from({ length: BATCH }, (_, index) => ({ name: 'welcome', data: data(added + index) })));
}
await waitFor(total);
await Promise.all([worker.close(), queue.close()]);
