// `node protect.mjs PORT QUEUES RATE`: adds and processes RATE jobs a second across the queues.
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

const { Queue, Worker } = createRequire(new URL('../examples/bullmq/package.json', import.meta.url))('bullmq');
const [port, count, rate] = process.argv.slice(2).map(Number);
const connection = { host: '127.0.0.1', port };

const queues = Array.from({ length: count }, (_, number) => {
  new Worker(`queue-${number}`, async () => {}, { connection });
  return new Queue(`queue-${number}`, { connection, defaultJobOptions: { removeOnComplete: 100, removeOnFail: 100 } });
});

const start = performance.now();
for (let added = 0; ; added += 1) {
  await queues[added % count].add('send', { text: 'x'.repeat(500) });
  await sleep(Math.max(0, start + (1000 * added) / rate - performance.now()));
}
