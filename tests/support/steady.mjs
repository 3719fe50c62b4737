// A steady application: `node steady.mjs PORT`. Ten jobs stay active and hold their locks, while
// short jobs are added, run and removed. It prints a line once all of that is under way.
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

const connection = { host: '127.0.0.1', port: Number(process.argv[2]) };
const { Queue, Worker } = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url))('bullmq');

const payments = new Queue('payments', { connection });
await payments.addBulk(Array.from({ length: 10 }, () => ({ name: 'pay', data: {} })));
new Worker('payments', () => new Promise(() => {}), { connection, concurrency: 10, lockDuration: 3_600_000 });

const thumbnails = new Queue('thumbnails', { connection, streams: { events: { maxLen: 100 } } });
const worker = new Worker('thumbnails', async () => {}, { connection });
await worker.waitUntilReady();
while ((await payments.getActiveCount()) < 10) await sleep(20);

// A write that is refused ends the process.
for (let added = 1; ; added += 1) {
  await thumbnails.add('resize', { image: 'x'.repeat(20_000) }, { removeOnComplete: true });
  while (await thumbnails.getWaitingCount()) await sleep(20);
  if (added === 5) console.log('running');
  await sleep(50);
}
