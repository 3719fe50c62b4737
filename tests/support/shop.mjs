// `node shop.mjs PORT`: an application that survives restarts of Redis. It adds a mail and a
// reminder for tomorrow twice a second, and prints each job that was added or has completed.
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

const { Queue, Worker } = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url))('bullmq');
const connection = { host: '127.0.0.1', port: Number(process.argv[2]), maxRetriesPerRequest: null, retryStrategy: () => 200 };
const defaultJobOptions = { removeOnComplete: 50, removeOnFail: 50 };

const queues = [['mails', 0], ['reminders', 86_400_000]].map(([name, delay]) => {
  new Worker(name, async (job) => console.log('done', job.data.token), { connection }).on('error', () => {});
  return [new Queue(name, { connection, defaultJobOptions }).on('error', () => {}), delay];
});

for (let number = 1; ; number += 1) {
  for (const [queue, delay] of queues) {
    const token = `${queue.name}-${number}`;
    await queue.add('send', { token }, { delay }).then(() => console.log('added', token), () => {});
  }
  if (number > 20) await sleep(500);
}
